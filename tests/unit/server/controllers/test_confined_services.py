"""Tests that existing Services follow the Pod Security level of their namespace."""

from functools import partial

from edgekube.api.kinds.core_v1 import NAMESPACES, SERVICES
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, meta_v1


async def test_existing_service_follows_the_level_of_its_namespace(control_plane):
    client = control_plane.client
    spec = core_v1.ServiceSpec(type="NodePort", ports=(core_v1.ServicePort(port=80),))
    meta = meta_v1.ObjectMeta(namespace="default", name="web")
    created = await client.create(SERVICES, core_v1.Service(metadata=meta, spec=spec))
    await control_plane.quiet(0.1)
    assert await client.get(SERVICES, key_of(created)) == created

    async def is_marked(expected):
        service = await client.get(SERVICES, key_of(created))
        return ("edgekube.io/confined" in service.metadata.annotations) == expected

    for level in ("restricted", None):
        labels = {"pod-security.kubernetes.io/enforce": level}
        await client.patch(NAMESPACES, Key("", "default"), {"metadata": {"labels": labels}})
        await control_plane.eventually(partial(is_marked, bool(level)))
