"""Tests that a failed setup of the pod network is reported and retried."""

import asyncio

import pytest

from edgekube.agent.app.network import NetworkOptions, NodeNetwork
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.types import core_v1, meta_v1
from edgekube.host.network.base import NetworkError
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
