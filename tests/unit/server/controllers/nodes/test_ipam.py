"""Tests that each node gets a pod CIDR of both IP families in a dual-stack cluster."""

import asyncio

import pytest

from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.informer import Informers
from edgekube.server.controllers.all_controllers import build_controllers
from edgekube.server.controllers.context import ControllerOptions

DUAL = ControllerOptions(cluster_cidr="10.42.0.0/22,fd00:42::/62")


@pytest.fixture
async def client(api_client):
    informers = Informers(api_client)
    ipam = [
        part
        for part in build_controllers(api_client, informers, DUAL)
        if getattr(part, "name", "") == "node-ipam"
    ]
    assert len(ipam) == 1
    tasks = [asyncio.create_task(part.run()) for part in (*ipam, informers)]
    yield api_client
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def assigned_cidrs(client, name):
    """Create a node and return the pod CIDRs that are assigned to it."""
    await client.create(core.NODES, core_v1.Node(metadata=meta_v1.ObjectMeta(name=name)))
    async with asyncio.timeout(30):
        while True:
            spec = (await client.get(core.NODES, Key("", name))).spec
            if spec.pod_cidrs:
                assert spec.pod_cidr == spec.pod_cidrs[0]
                return spec.pod_cidrs
            await asyncio.sleep(0.02)


async def test_every_node_gets_an_ipv4_and_an_ipv6_pod_cidr_in_a_dual_stack_cluster(client):
    assert await assigned_cidrs(client, "a") == ("10.42.0.0/24", "fd00:42::/64")
    assert await assigned_cidrs(client, "b") == ("10.42.1.0/24", "fd00:42:0:1::/64")
    await client.delete(core.NODES, Key("", "a"))
    assert await assigned_cidrs(client, "c") in {
        ("10.42.0.0/24", "fd00:42::/64"),
        ("10.42.2.0/24", "fd00:42:0:2::/64"),
    }
