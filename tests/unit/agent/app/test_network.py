"""Tests the setup of the pod network, and the packets with which the agent checks a firewall."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from edgekube.agent.app.network import NetworkOptions, NodeNetwork
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.edge.reserved_ports import NEIGHBORS
from edgekube.api.types import core_v1, meta_v1
from edgekube.host.network import vxlan
from edgekube.host.network.base import NetworkError
from edgekube.host.network.foreign_rules import ClusterTraffic
from edgekube.host.network.node_address import AddressPreference
from edgekube.host.network.pods.linux import LinuxPodNetwork
from edgekube.lib.problems import Problems
from tests.support.joining import FACTS


@pytest.mark.looptime
async def test_failed_network_setup_is_a_problem_until_a_retry_succeeds(tmp_path, monkeypatch):
    errors = [NetworkError("nftables is not supported"), OSError("Read-only file system")]

    async def prepare(_network):
        if errors:
            raise errors.pop(0)

    monkeypatch.setattr(LinuxPodNetwork, "prepare", prepare)
    cache = ClusterCache()
    spec = core_v1.NodeSpec(pod_cidr="10.244.1.0/24")
    cache.nodes.replace([core_v1.Node(metadata=meta_v1.ObjectMeta(name="pi"), spec=spec)])
    problems = Problems()
    options = NetworkOptions(directory=tmp_path, node=AddressPreference())
    network = NodeNetwork(options, FACTS, cache, "pi", node_ips=("10.0.0.2", ""), problems=problems)
    opening = asyncio.create_task(network.wait_until_open())
    await asyncio.sleep(1)
    (problem,) = problems.current
    assert "nftables is not supported" in problem.message
    await opening
    assert (errors, problems.current) == ([], ())


def node(name, number):
    return core_v1.Node(
        metadata=meta_v1.ObjectMeta(name=name),
        spec=core_v1.NodeSpec(pod_cidr=f"10.244.{number}.0/24"),
        status=core_v1.NodeStatus(
            addresses=(core_v1.NodeAddress(type="InternalIP", address=f"192.0.2.{number}"),)
        ),
    )


@pytest.mark.parametrize(("mode", "udp_port"), [("auto", NEIGHBORS), ("vxlan", vxlan.PORT), ("routes", None)])
async def test_firewall_is_checked_for_each_kind_of_traffic_that_the_node_needs(
    tmp_path, monkeypatch, mode, udp_port
):
    monkeypatch.setattr(LinuxPodNetwork, "prepare", AsyncMock())
    cache = ClusterCache()
    cache.nodes.replace([node("pi", 1)])
    options = NetworkOptions(directory=tmp_path, mode=mode, node=AddressPreference(), kubelet_port=10250)
    network = NodeNetwork(options, FACTS, cache, "pi", node_ips=("192.0.2.1", ""), problems=Problems())
    await network.open()

    async def kinds():
        traffic = ClusterTraffic(cluster_cidrs=("10.244.0.0/16",), ingress_ports=frozenset({443}))
        return {each.description for each in await network.sample_packets(traffic)}

    alone = await kinds()
    assert alone == {
        "traffic from pods",
        "traffic to pods",
        "traffic between pods on this node",
        "traffic from this node to its pods",
        "DNS queries from pods",
        "traffic to NodePorts",
        "TCP port 443 of the ingress",
        "TCP port 10250 from pods",
    }
    cache.nodes.set(node("other", 2))
    assert await kinds() - alone == {
        "traffic from other nodes to pods",
        "traffic to the pods of other nodes",
        *(f"UDP port {udp_port} {direction} other nodes" for direction in ("from", "to") if udp_port),
    }
