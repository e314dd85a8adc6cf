"""Nodes become peers; the older of two that claim one pod CIDR keeps it; changed links are looked at again."""

import asyncio
from contextlib import asynccontextmanager
from ipaddress import IPv4Network

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.api.edge.boards import PROBE_KEY_ANNOTATION, PROBES_LABEL
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.network.base import NetworkError, NodeAddress, Peer
from edgekube.node_state.cluster_cache import ClusterCache
from edgekube.proxy.routing.peers import CidrConflict, plan_peers
from edgekube.proxy.routing.routes import NodeRoutes
from edgekube.testing.network import MemoryHostAddresses, MemoryPodNetwork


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


HERE = node("here", "10.244.1.0/24", "10.0.0.1")
THERE = node("there", "10.244.2.0/24", "10.0.0.2")


def test_peers_are_the_others_that_have_both():
    others = plan_peers(
        [
            HERE,
            THERE,
            node("new", "", "10.0.0.3"),
            node("lost", "10.244.4.0/24", ""),
            node("six", "fd00::/64", "10.0.0.6"),
            node("odd", "10.244.5.1/24", "10.0.0.7"),
        ],
        "here",
    )
    assert others.peers == {"there": Peer("10.0.0.2", "10.244.2.0/24", "fd00::1")}
    assert (others.own, others.conflicts) == ("10.0.0.1", ())


def test_peers_may_have_two_cidrs():
    both = core_v1.Node(
        metadata=meta_v1.ObjectMeta(name="both"),
        spec=core_v1.NodeSpec(pod_cidr="10.244.2.0/24", pod_cidrs=("10.244.2.0/24", "fd00:244:0:2::/64")),
        status=core_v1.NodeStatus(addresses=(core_v1.NodeAddress(type="InternalIP", address="10.0.0.2"),)),
    )
    assert plan_peers([both], "here").peers == {
        "both": Peer("10.0.0.2", "10.244.2.0/24", "", "fd00:244:0:2::/64")
    }


def test_where_there_is_no_ipv4_peers_are_of_ipv6():
    nodes = [node(name, f"fd00:244:0:{n}::/64", "") for n, name in enumerate(("here", "there"))]
    clash = node("clash", "fd00:244::/60", "", created="2026-02-02T00:00:00Z")
    others = plan_peers([*nodes, clash], "here")
    assert (others.own, others.peers) == ("fd00::1", {"there": Peer("fd00::1", "fd00:244:0:1::/64")})
    assert [item.loser for item in others.conflicts] == ["clash"]


def test_the_older_of_two_keeps_the_cidr():
    younger = node("alpha", "10.244.2.0/24", "10.0.0.9", created="2026-02-02T00:00:00Z")
    for nodes in ([HERE, THERE, younger], [younger, THERE, HERE]):
        others = plan_peers(nodes, "here")
        assert others.peers == {"there": Peer("10.0.0.2", "10.244.2.0/24", "fd00::1")}
        assert others.conflicts == (CidrConflict("alpha", "there", "10.244.2.0/24"),)
    # Of the same age: some order, the same on every node.
    twin = node("twin", "10.244.2.0/25", "10.0.0.9")
    assert plan_peers([HERE, twin, THERE], "here").conflicts[0].loser == "twin"


def test_without_a_date_is_younger_than_with_one():
    undated = node("alpha", "10.244.2.0/24", "10.0.0.9", created="")
    assert plan_peers([undated, THERE], "here").conflicts[0].loser == "alpha"


CIDRS = st.tuples(st.integers(0, 31), st.integers(24, 30)).map(
    lambda pair: str(IPv4Network((f"10.0.0.{pair[0] * 8}", pair[1]), strict=False))
)


@given(st.lists(CIDRS, max_size=12))
def test_no_two_peers_overlap_and_nobody_is_turned_away_for_nothing(cidrs):
    nodes = [node(f"n{number:02}", cidr, f"10.9.0.{number}") for number, cidr in enumerate(cidrs)]
    others = plan_peers(nodes, "nobody")
    networks = {name: IPv4Network(peer.pod_cidr) for name, peer in others.peers.items()}
    assert not any(one.overlaps(two) for a, one in networks.items() for b, two in networks.items() if a != b)
    losers = {conflict.loser for conflict in others.conflicts}
    assert losers | networks.keys() == {item.metadata.name for item in nodes}
    for conflict in others.conflicts:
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


class Counting(MemoryPodNetwork):
    """Counts what is programmed and restored, and fails on demand."""

    looks = restored = 0
    failure = ""

    async def set_peers(self, peers, *, own=""):
        await super().set_peers(peers, own=own)
        self.looks += 1
        if self.failure:
            raise NetworkError(self.failure)

    async def restore(self):
        self.restored += 1


@pytest.mark.looptime
async def test_follows_nodes_links_and_time():
    cache = ClusterCache()
    network = Counting()
    around = MemoryHostAddresses()
    cache.nodes.replace([HERE, THERE])
    routes = NodeRoutes(cache, network, "here", host=around)
    async with running(routes):
        await asyncio.sleep(1)
        assert network.peers == {"there": Peer("10.0.0.2", "10.244.2.0/24", "fd00::1")}
        assert network.own == "10.0.0.1"
        cache.nodes.set(node("there", "10.244.2.0/24", "10.0.0.77"))
        await asyncio.sleep(0.1)
        assert network.peers["there"].address == "10.0.0.77"
        assert network.looks == 2
        # Two signs of one change, one look.
        around.set([])
        await asyncio.sleep(0.1)
        around.set([NodeAddress("eth0", "10.0.0.5")])
        await asyncio.sleep(1)
        assert network.looks in {3, 4}
        # Heartbeats change nothing; packet rules are looked after when some program changed any.
        before = network.looks
        cache.nodes.set(node("there", "10.244.2.0/24", "10.0.0.77"))
        await asyncio.sleep(11)
        restored = network.restored
        routes.rules_changed()
        await asyncio.sleep(1)
        assert (network.looks, network.restored) == (before, restored + 1)
        await asyncio.sleep(300)
        assert network.looks == before + 1


@pytest.mark.looptime
async def test_a_failure_is_told_once(caplog):
    cache = ClusterCache()
    network = Counting()
    cache.nodes.replace([HERE, THERE])
    network.failure = "no way to there"
    async with running(NodeRoutes(cache, network, "here")):
        await asyncio.sleep(100)
        assert network.looks > 5
        assert caplog.text.count("no way to there") == 1
        network.failure = ""
        await asyncio.sleep(11)
        network.failure = "no way to there"
        cache.nodes.set(node("there", "10.244.2.0/24", "10.0.0.77"))
        await asyncio.sleep(11)
        assert caplog.text.count("no way to there") == 2


@pytest.mark.looptime
async def test_a_node_in_the_wrong_is_told_so_until_it_is_over():
    cache = ClusterCache()
    network = Counting()
    heard: list[str] = []
    cache.nodes.replace([node("here", "10.244.2.0/24", "10.0.0.1", created="2026-03-01T00:00:00Z"), THERE])
    async with running(NodeRoutes(cache, network, "here", on_conflict=heard.append)):
        await asyncio.sleep(100)
        assert len(heard) == 1
        assert "in use by the older node there" in heard[0]
        cache.nodes.delete(Key("", "there"))
        await asyncio.sleep(1)
        assert heard[1:] == [""]


def test_a_node_whose_first_report_has_not_come_back_trusts_no_address():
    meta = msgspec.structs.replace(
        THERE.metadata, labels={PROBES_LABEL: "true"}, annotations={PROBE_KEY_ANNOTATION: "key"}
    )
    there = msgspec.structs.replace(THERE, metadata=meta)
    new = msgspec.structs.replace(HERE, status=core_v1.NodeStatus())
    assert [plan_peers([here, there], "here").peers["there"].probe_key for here in (new, HERE)] == ["key", ""]
