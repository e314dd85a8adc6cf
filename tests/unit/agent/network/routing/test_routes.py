"""Tests for deriving peers from Nodes, resolving pod CIDR conflicts and keeping routes up to date."""

import asyncio
from contextlib import asynccontextmanager
from ipaddress import IPv4Network

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.agent.network.routing.peers import CidrConflict, plan_peers
from edgekube.agent.network.routing.routes import NodeRoutes
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.edge.board_annotations import PROBE_KEY_ANNOTATION, PROBES_LABEL
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.host.network.base import NetworkError, NodeAddress, Peer
from edgekube.lib.problems import Problems
from edgekube.lib.repeated_errors import RepeatedErrors
from edgekube.testing.network import MemoryHostAddresses, MemoryPodNetwork
from tests.support import tasks


def node(name: str, cidr: str, address: str, *, created: str = "2026-01-01T00:00:00Z") -> core_v1.Node:
    return core_v1.Node(
        metadata=meta_v1.ObjectMeta(name=name, creation_timestamp=created),
        spec=core_v1.NodeSpec(pod_cidr=cidr, pod_cidrs=(cidr,) if cidr else ()),
        status=core_v1.NodeStatus(
            addresses=(
                core_v1.NodeAddress(type="Hostname", address=name),
                core_v1.NodeAddress(type="InternalIP", address="fd00::1"),
                core_v1.NodeAddress(type="InternalIP", address=address),
            )
        ),
    )


LOCAL_NODE = node("here", "10.244.1.0/24", "10.0.0.1")
REMOTE_NODE = node("there", "10.244.2.0/24", "10.0.0.2")


def test_routing_peers_are_the_other_nodes_that_have_a_valid_address_and_pod_cidr():
    plan = plan_peers(
        [
            LOCAL_NODE,
            REMOTE_NODE,
            node("new", "", "10.0.0.3"),
            node("lost", "10.244.4.0/24", ""),
            node("six", "fd00::/64", "10.0.0.6"),
            node("odd", "10.244.5.1/24", "10.0.0.7"),
        ],
        "here",
    )
    assert plan.peers == {"there": Peer("10.0.0.2", "10.244.2.0/24", "fd00::1")}
    assert (plan.own, plan.conflicts) == ("10.0.0.1", ())


def test_routing_information_for_a_dual_stack_node_includes_its_ipv4_and_ipv6_pod_cidrs():
    both = core_v1.Node(
        metadata=meta_v1.ObjectMeta(name="both"),
        spec=core_v1.NodeSpec(pod_cidr="10.244.2.0/24", pod_cidrs=("10.244.2.0/24", "fd00:244:0:2::/64")),
        status=core_v1.NodeStatus(addresses=(core_v1.NodeAddress(type="InternalIP", address="10.0.0.2"),)),
    )
    assert plan_peers([both], "here").peers == {
        "both": Peer("10.0.0.2", "10.244.2.0/24", "", "fd00:244:0:2::/64")
    }


def test_routes_to_other_nodes_use_ipv6_in_an_ipv6_only_cluster():
    nodes = [node(name, f"fd00:244:0:{n}::/64", "") for n, name in enumerate(("here", "there"))]
    clash = node("clash", "fd00:244::/60", "", created="2026-02-02T00:00:00Z")
    plan = plan_peers([*nodes, clash], "here")
    assert (plan.own, plan.peers) == ("fd00::1", {"there": Peer("fd00::1", "fd00:244:0:1::/64")})
    assert [item.loser for item in plan.conflicts] == ["clash"]


def test_older_node_wins_pod_cidr_conflict():
    younger = node("alpha", "10.244.2.0/24", "10.0.0.9", created="2026-02-02T00:00:00Z")
    for nodes in ([LOCAL_NODE, REMOTE_NODE, younger], [younger, REMOTE_NODE, LOCAL_NODE]):
        plan = plan_peers(nodes, "here")
        assert plan.peers == {"there": Peer("10.0.0.2", "10.244.2.0/24", "fd00::1")}
        assert plan.conflicts == (CidrConflict("alpha", "there", "10.244.2.0/24"),)
    # Nodes of the same age are put in a fixed order, which is the same on every node.
    twin = node("twin", "10.244.2.0/25", "10.0.0.9")
    assert plan_peers([LOCAL_NODE, twin, REMOTE_NODE], "here").conflicts[0].loser == "twin"


def test_node_without_creation_timestamp_loses_pod_cidr_conflict():
    undated = node("alpha", "10.244.2.0/24", "10.0.0.9", created="")
    assert plan_peers([undated, REMOTE_NODE], "here").conflicts[0].loser == "alpha"


CIDRS = st.tuples(st.integers(0, 31), st.integers(24, 30)).map(
    lambda pair: str(IPv4Network((f"10.0.0.{pair[0] * 8}", pair[1]), strict=False))
)


@given(st.lists(CIDRS, max_size=12))
def test_routes_exclude_only_nodes_whose_pod_cidr_overlaps_that_of_another_node(cidrs):
    nodes = [node(f"n{number:02}", cidr, f"10.9.0.{number}") for number, cidr in enumerate(cidrs)]
    plan = plan_peers(nodes, "missing")
    networks = {name: IPv4Network(peer.pod_cidr) for name, peer in plan.peers.items()}
    assert not any(one.overlaps(two) for a, one in networks.items() for b, two in networks.items() if a != b)
    losers = {conflict.loser for conflict in plan.conflicts}
    assert losers | networks.keys() == {item.metadata.name for item in nodes}
    for conflict in plan.conflicts:
        assert IPv4Network(conflict.cidr).overlaps(networks[conflict.owner])
        assert conflict.owner < conflict.loser


@asynccontextmanager
async def running(routes: NodeRoutes):
    task = asyncio.create_task(routes.run())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


class CountingPodNetwork(MemoryPodNetwork):
    """A pod network that counts calls to `set_peers` and `restore`, and can be made to fail."""

    set_peers_calls = restored = 0
    failure = ""

    async def set_peers(self, peers, *, own=""):
        await super().set_peers(peers, own=own)
        self.set_peers_calls += 1
        if self.failure:
            raise NetworkError(self.failure)

    async def restore(self):
        self.restored += 1


@pytest.mark.looptime
async def test_node_routes_are_updated_on_node_changes_address_changes_and_periodically():
    cache = ClusterCache()
    network = CountingPodNetwork()
    host_addresses = MemoryHostAddresses()
    cache.nodes.replace([LOCAL_NODE, REMOTE_NODE])
    routes = NodeRoutes(cache, network, "here")
    async with running(routes), tasks.running(routes.watch(host_addresses.changed)):
        await asyncio.sleep(1)
        assert network.peers == {"there": Peer("10.0.0.2", "10.244.2.0/24", "fd00::1")}
        assert network.own == "10.0.0.1"
        cache.nodes.set(node("there", "10.244.2.0/24", "10.0.0.77"))
        await asyncio.sleep(0.1)
        assert network.peers["there"].address == "10.0.0.77"
        assert network.set_peers_calls == 2
        # Two notifications in quick succession may be combined into one update.
        host_addresses.set([])
        await asyncio.sleep(0.1)
        host_addresses.set([NodeAddress("eth0", "10.0.0.5")])
        await asyncio.sleep(1)
        assert network.set_peers_calls in {3, 4}
        # A heartbeat causes no update. Packet rules are restored after any program changes them.
        before = network.set_peers_calls
        cache.nodes.set(node("there", "10.244.2.0/24", "10.0.0.77"))
        await asyncio.sleep(11)
        restored = network.restored
        routes.rules_changed()
        await asyncio.sleep(1)
        assert (network.set_peers_calls, network.restored) == (before, restored + 1)
        await asyncio.sleep(300)
        assert network.set_peers_calls == before + 1


@pytest.mark.looptime
async def test_repeated_routing_failure_is_logged_once_a_minute(caplog):
    cache = ClusterCache()
    network = CountingPodNetwork()
    cache.nodes.replace([LOCAL_NODE, REMOTE_NODE])
    network.failure = "no way to there"
    async with running(NodeRoutes(cache, network, "here")):
        await asyncio.sleep(100)
        assert network.set_peers_calls > 5
        assert caplog.text.count("no way to there") == 2
        network.failure = ""
        await asyncio.sleep(11)
        network.failure = "no way to there"
        cache.nodes.set(node("there", "10.244.2.0/24", "10.0.0.77"))
        await asyncio.sleep(11)
        assert caplog.text.count("no way to there") == 3


@pytest.mark.looptime
async def test_alternating_routing_failures_are_each_logged_once_a_minute(caplog):
    cache = ClusterCache()
    network = CountingPodNetwork()
    cache.nodes.replace([LOCAL_NODE, REMOTE_NODE])
    network.failure = "no route"
    async with running(NodeRoutes(cache, network, "here")):
        await asyncio.sleep(5)
        for failure in ("no device", "no route") * 5:
            network.failure = failure
            await asyncio.sleep(10)
    assert (caplog.text.count("no route"), caplog.text.count("no device")) == (2, 2)


@pytest.mark.looptime
async def test_pod_cidr_conflict_is_reported_once_and_cleared_when_resolved():
    cache = ClusterCache()
    network = CountingPodNetwork()
    conflicts: list[str] = []
    cache.nodes.replace(
        [node("here", "10.244.2.0/24", "10.0.0.1", created="2026-03-01T00:00:00Z"), REMOTE_NODE]
    )
    async with running(NodeRoutes(cache, network, "here", on_conflict=conflicts.append)):
        await asyncio.sleep(100)
        assert len(conflicts) == 1
        assert "in use by the older node there" in conflicts[0]
        cache.nodes.delete(Key("", "there"))
        await asyncio.sleep(1)
        assert conflicts[1:] == [""]


def test_node_without_a_known_ip_address_probes_whether_other_nodes_are_on_its_lan():
    meta = msgspec.structs.replace(
        REMOTE_NODE.metadata, labels={PROBES_LABEL: "true"}, annotations={PROBE_KEY_ANNOTATION: "key"}
    )
    there = msgspec.structs.replace(REMOTE_NODE, metadata=meta)
    new = msgspec.structs.replace(LOCAL_NODE, status=core_v1.NodeStatus())
    assert [plan_peers([here, there], "here").peers["there"].probe_key for here in (new, LOCAL_NODE)] == [
        "key",
        "",
    ]


@pytest.mark.looptime
async def test_lasting_routing_failure_is_a_problem_until_it_ends():
    cache = ClusterCache()
    network = CountingPodNetwork()
    cache.nodes.replace([LOCAL_NODE, REMOTE_NODE])
    network.failure = "no route to there"
    problems = Problems()
    errors = RepeatedErrors(problems, clock=asyncio.get_running_loop().time)
    async with running(errors), running(NodeRoutes(cache, network, "here")):
        await asyncio.sleep(300)
        (problem,) = problems.current
        assert "no route to there" in problem.message
        network.failure = ""
        await asyncio.sleep(300)
        assert not problems.current
