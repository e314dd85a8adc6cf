"""Helpers for tests of dynamic resource allocation."""

from functools import partial

from edgekube.api.kinds.core_v1 import PODS
from tests.support import waiting


async def create(client, resource, name, spec):
    await client.create(
        resource,
        {
            "apiVersion": resource.api_version,
            "kind": resource.kind,
            "metadata": {"name": name, "namespace": "default"},
            "spec": spec,
        },
    )


async def pod(client, name, *, limit="", claim=None, **spec):
    resources = {"limits": {f"edgekube.io/{limit}": "1"}} if limit else {"claims": [{"name": "c"}]}
    claims = [{"name": "c", **claim}] if claim else []
    await create(
        client,
        PODS,
        name,
        {
            "containers": [{"name": "c", "image": "i", "resources": resources}],
            "resourceClaims": claims,
            **spec,
        },
    )


until = partial(waiting.until, seconds=100, interval=0.05)  # The scheduler backs off for up to 10 s.
