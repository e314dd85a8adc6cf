"""Who is a neighbour, when the tunnel counts as broken, and which endpoints that leaves."""

from ipaddress import ip_network

import pytest

from edgekube.api.types import core_v1, discovery_v1
from edgekube.network.base import Peer
from edgekube.network.wireguard.base import PeerCounters
from edgekube.proxy.services.endpoints import select_endpoints, unreachable_nodes
from edgekube.proxy.services.reachability import HOST_ADDRESS, Reachability
from edgekube.proxy.sites.neighbors import DOUBT_SECONDS, LOST_SECONDS, NeighbourTable
from edgekube.proxy.sites.tunnel_state import IDLE_SECONDS, NO_ANSWER, TunnelState

TEN = "192.168.1.10"
ELEVEN = "192.168.1.11"
NODES = {
    "a": Peer(TEN, "10.244.1.0/24", probe_key="ka"),
    "b": Peer(ELEVEN, "10.244.2.0/24", probe_key="kb"),
    "far": Peer(ELEVEN, "10.244.3.0/24", probe_key="kf"),
    "old": Peer("192.168.1.12", "10.244.4.0/24"),
}


def table(name, *, key="", routed=()):
    made = NeighbourTable(name, key or NODES[name].probe_key)
    made.update(
        {other: peer for other, peer in NODES.items() if other != name}, NODES[name].address, routed=routed
    )
    return made


def exchange(a, other, *, now=0.0, seen_as=TEN):
    answers = [answer for probe in a.probes(now) if (answer := other.receive(probe.data, seen_as, now=now))]
    for answer in answers:
        a.receive(answer, ELEVEN, now=now)
    return answers


def test_of_two_nodes_with_one_address_only_who_answers_is_a_neighbour():
    a = table("a")
    exchange(a, table("b"))
    assert a.distant == {"far"}


def test_strangers_echoes_replays_and_nat_make_no_neighbour():
    a = table("a")
    (recorded,) = exchange(table("a"), table("b"))
    exchange(a, table("b", key="guessed"))
    exchange(a, table("b"), now=10, seen_as="10.0.0.1")
    challenge = a.probes(20)[0].data
    for data in (b"", recorded, challenge, recorded[:9] + challenge[9:17] + recorded[17:]):
        assert a.receive(data, ELEVEN, now=20) is None
    assert a.distant == {"b", "far"}


@pytest.mark.parametrize("seconds", [LOST_SECONDS, DOUBT_SECONDS])
def test_routes_outlast_restarts_of_both_agents_but_not_long_silence(seconds):
    a = table("a", routed={"10.244.2.0/24"})
    a.doubt(["b"] if seconds == DOUBT_SECONDS else [], 0)
    for now in range(int(seconds)):
        a.probes(now)
    assert "b" not in a.distant
    a.probes(seconds)
    assert "b" in a.distant


def test_a_distant_node_costs_the_link_three_probes():
    a = table("a")
    assert sum(probe.is_routed for now in range(0, 86400, 60) for probe in a.probes(now)) == 2 * 3


def test_a_peer_fails_by_unanswered_data_and_is_back_only_when_it_answers():
    state = TunnelState()
    state.demand("b", b"syn", now=0)
    for now, sent in ((1, 300), (11, 332), (60, 332), (61, 500)):
        state.observe({"b": PeerCounters(92, sent)}, now)
        assert not state.problems
    state.observe({"b": PeerCounters(92, 900)}, 80)
    assert (state.problems, state.wanted, state.demand("b", b"syn", now=80)) == ({"b": NO_ANSWER}, {}, False)
    state.advance(90, distant={"b"}, missed={"b"})
    assert set(state.wanted) == set(state.problems) == {"b"}
    state.observe({"b": PeerCounters(184, 1000)}, 91)
    assert not state.problems
    state.advance(91 + IDLE_SECONDS, distant={"b"}, missed=())
    assert not state.wanted


def test_endpoints_that_cannot_be_reached_are_left_out():
    nodes = {"10.244.2.2": "b", "10.244.3.2": "far", ELEVEN: "far", "10.244.5.2": "cut", "10.244.6.2": "mute"}
    endpoints = tuple(
        discovery_v1.Endpoint(addresses=(address,), node_name=node) for address, node in nodes.items()
    )
    slices = [
        discovery_v1.EndpointSlice(
            address_type="IPv4", endpoints=endpoints, ports=(discovery_v1.EndpointPort(port=80),)
        )
    ]
    ways = Reachability(
        frozenset({"far", "cut"}), {"cut": "why"}, frozenset({"mute"}), (ip_network("10.244.0.0/16"),)
    )

    def chosen(**more):
        return [
            each.address
            for each in select_endpoints(
                slices, core_v1.ServicePort(port=80), "a", "", ways=ways, **more
            ).cluster
        ]

    assert chosen() == ["10.244.2.2", "10.244.3.2"]
    assert chosen(prefers_site=True) == ["10.244.2.2"]
    assert unreachable_nodes(slices, ways) == {"far": HOST_ADDRESS, "cut": "why"}
