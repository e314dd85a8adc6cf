"""Tests that nodes keep quarantined objects and their dependencies until the quarantine ends."""

import pytest

from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.networking_v1 import NETWORK_POLICIES
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1, networking_v1
from tests.support.store.damage import damage
from tests.support.waiting import until

USES_SECRET = {"volumes": [{"name": "s", "secret": {"secretName": "x"}}]}


def cached(link):
    kinds = ("pods", "secrets", "services", "policies", "nodes")
    return {(kind, obj.metadata.name) for kind in kinds for obj in getattr(link.cache, kind)}


@pytest.mark.parametrize(
    ("resource", "cache"),
    [
        (core.PODS, "pods"),
        (core.SECRETS, "secrets"),
        (core.SERVICES, "services"),
        (NETWORK_POLICIES, "policies"),
        (core.NODES, "nodes"),
    ],
)
async def test_node_keeps_a_quarantined_object_until_it_is_deleted(cluster, api_server, resource, cache):
    client = cluster.client
    meta = meta_v1.ObjectMeta(namespace="default", name="x")
    await cluster.secret("x", k="v")
    await cluster.pod("x", spec=USES_SECRET)
    await cluster.pod("other", spec=USES_SECRET)
    ports = (core_v1.ServicePort(port=80),)
    await client.create(core.SERVICES, core_v1.Service(metadata=meta, spec=core_v1.ServiceSpec(ports=ports)))
    spec = networking_v1.NetworkPolicySpec(pod_selector=meta_v1.LabelSelector())
    await client.create(NETWORK_POLICIES, networking_v1.NetworkPolicy(metadata=meta, spec=spec))
    await client.create(core.NODES, core_v1.Node(metadata=meta_v1.ObjectMeta(name="x")))
    key = Key("default" if resource.namespaced else "", "x")
    async with cluster.node_running() as link:
        async with cluster.hub_running():
            await until(lambda: cluster.settled("n1") and link.cache.pods.synced.is_set())
        before = cached(link)
        await damage(api_server, resource, "x")
        async with cluster.hub_running("hub-2"):
            await until(lambda: cluster.settled("n1"))
            await client.delete(core.PODS, Key("default", "other"), grace=0)
            await until(lambda: link.cache.pods.get(Key("default", "other")) is None)
            assert before - cached(link) == {("pods", "other")}
            await client.delete(resource, key, grace=0)
            await until(lambda: getattr(link.cache, cache).get(key) is None)
