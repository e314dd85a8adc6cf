"""Tests that no controller takes a quarantined object for a deleted one."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace

from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.informer import Informers
from edgekube.server.controllers.all_controllers import build_controllers
from edgekube.server.controllers.context import ControllerOptions
from tests.support.pods import build_pod
from tests.support.store.damage import damage
from tests.support.tasks import running

pytestmark = pytest.mark.looptime
META = meta_v1.ObjectMeta(namespace="default", name="x")


@pytest.fixture
def controllers(api_client):
    """Return a context manager that starts all controllers with empty caches and runs them for a minute."""

    @asynccontextmanager
    async def start():
        informers = Informers(api_client)
        options = ControllerOptions(tick=asyncio.get_running_loop().time, node_monitor_grace_seconds=86400)
        parts = [*build_controllers(api_client, informers, options), informers]
        async with running(*(part.run() for part in parts)):
            await asyncio.sleep(60)
            yield

    return start


async def names(client, resource):
    return [obj.metadata.name for obj in (await client.list(resource, namespace="default")).items]


async def create_pod(client, **spec):
    account = core_v1.ServiceAccount(metadata=replace(META, name="default"))
    await client.create(core.SERVICE_ACCOUNTS, account)
    await client.create(
        core.PODS, build_pod("x", {"nodeName": "n1", **spec}, container={"image": "x"}, namespace="default")
    )


async def create_node(client, name):
    await client.create(core.NODES, core_v1.Node(metadata=meta_v1.ObjectMeta(name=name)))


async def test_dependents_of_a_quarantined_owner_survive_its_replacement(
    api_client, api_server, controllers, make
):
    deployment = make.deployment(replicas=0, meta=META)
    await api_client.create(apps.DEPLOYMENTS, deployment)
    async with controllers():
        (before,) = (await api_client.list(apps.REPLICA_SETS)).items
    await damage(api_server, apps.DEPLOYMENTS, "x")
    async with controllers():
        await api_client.update(apps.DEPLOYMENTS, deployment)
        await asyncio.sleep(20)
        (after,) = (await api_client.list(apps.REPLICA_SETS)).items
        assert after.metadata.uid == before.metadata.uid
        await damage(api_server, apps.DEPLOYMENTS, "x")
        await asyncio.sleep(20)
        assert await names(api_client, apps.REPLICA_SETS)
        await api_client.delete(apps.DEPLOYMENTS, Key("default", "x"))
        await asyncio.sleep(20)
        assert not await names(api_client, apps.REPLICA_SETS)


async def test_quarantined_node_keeps_its_pods_and_its_cidr(api_client, api_server, controllers):
    await create_node(api_client, "n1")
    await create_pod(api_client)
    await damage(api_server, core.NODES, "n1")
    await create_node(api_client, "n2")
    async with controllers():
        assert await names(api_client, core.PODS) == ["x"]
        assert not (await api_client.get(core.NODES, Key("", "n2"))).spec.pod_cidr
        await api_client.delete(core.NODES, Key("", "n1"))
        await asyncio.sleep(60)
        assert not await names(api_client, core.PODS)
        assert (await api_client.get(core.NODES, Key("", "n2"))).spec.pod_cidr


async def test_quarantined_service_keeps_its_endpoints(api_client, api_server, controllers):
    spec = core_v1.ServiceSpec(ports=(core_v1.ServicePort(port=80),), selector={"app": "x"})
    await api_client.create(core.SERVICES, core_v1.Service(metadata=META, spec=spec))
    async with controllers():
        await damage(api_server, core.SERVICES, "x")
    async with controllers():
        assert "x" in await names(api_client, core.ENDPOINTS)
        await api_client.delete(core.SERVICES, Key("default", "x"))
        await asyncio.sleep(20)
        assert "x" not in await names(api_client, core.ENDPOINTS)


async def create_bound_claim(client):
    modes = ("ReadWriteOnce",)
    size = {"storage": "1Gi"}
    resources = core_v1.VolumeResourceRequirements(requests=size)
    spec = core_v1.PersistentVolumeClaimSpec(access_modes=modes, resources=resources, storage_class_name="")
    await client.create(
        core.PERSISTENT_VOLUME_CLAIMS, core_v1.PersistentVolumeClaim(metadata=META, spec=spec)
    )
    source = core_v1.HostPathVolumeSource(path="/data")
    volume = core_v1.PersistentVolumeSpec(access_modes=modes, capacity=size, host_path=source)
    meta = meta_v1.ObjectMeta(name="x")
    await client.create(core.PERSISTENT_VOLUMES, core_v1.PersistentVolume(metadata=meta, spec=volume))


@pytest.mark.parametrize(
    ("damaged", "other"),
    [
        (core.PERSISTENT_VOLUME_CLAIMS, core.PERSISTENT_VOLUMES),
        (core.PERSISTENT_VOLUMES, core.PERSISTENT_VOLUME_CLAIMS),
    ],
)
async def test_claim_and_volume_stay_bound_if_one_is_quarantined(
    api_client, api_server, controllers, damaged, other
):
    await create_bound_claim(api_client)
    async with controllers():
        await damage(api_server, damaged, "x")
    async with controllers():
        assert [obj.status.phase for obj in (await api_client.list(other)).items] == ["Bound"]


async def test_claim_stays_protected_while_a_pod_is_quarantined(api_client, api_server, controllers):
    await create_bound_claim(api_client)
    await create_node(api_client, "n1")
    await create_pod(api_client, volumes=[{"name": "v", "persistentVolumeClaim": {"claimName": "x"}}])
    await damage(api_server, core.PODS, "x")
    await api_client.delete(core.PERSISTENT_VOLUME_CLAIMS, Key("default", "x"))
    async with controllers():
        assert await names(api_client, core.PERSISTENT_VOLUME_CLAIMS) == ["x"]
        await api_client.delete(core.PODS, Key("default", "x"))
        await asyncio.sleep(20)
        assert not await names(api_client, core.PERSISTENT_VOLUME_CLAIMS)


async def test_deleting_a_namespace_deletes_its_quarantined_objects(api_client, api_server, controllers):
    await api_client.create(core.NAMESPACES, core_v1.Namespace(metadata=meta_v1.ObjectMeta(name="team")))
    await api_client.create(core.SECRETS, core_v1.Secret(metadata=replace(META, namespace="team")))
    await damage(api_server, core.SECRETS, "x", "team")
    await api_client.delete(core.NAMESPACES, Key("", "team"))
    async with controllers():
        assert "team" not in [each.metadata.name for each in (await api_client.list(core.NAMESPACES)).items]
        assert not api_server.caches.quarantined
