"""Tests for detecting LAN neighbors and failed tunnels, and for excluding unreachable endpoints."""

from ipaddress import ip_network

import pytest

from edgekube.agent.network.services.endpoints import select_endpoints, unreachable_nodes
from edgekube.agent.network.services.reachability import HOST_ADDRESS, Reachability
from edgekube.agent.network.sites.neighbors import LOST_SECONDS, VERIFY_SECONDS, NeighborTable
from edgekube.agent.network.sites.tunnel_state import IDLE_SECONDS, NO_ANSWER, TunnelState
from edgekube.api.types import core_v1, discovery_v1
from edgekube.host.network.base import Peer
from edgekube.host.network.wireguard.base import PeerCounters

ADDRESS_A = "192.168.1.10"
ADDRESS_B = "192.168.1.11"
NODES = {
    "a": Peer(ADDRESS_A, "10.244.1.0/24", probe_key="ka"),
    "b": Peer(ADDRESS_B, "10.244.2.0/24", probe_key="kb"),
    "far": Peer(ADDRESS_B, "10.244.3.0/24", probe_key="kf"),
    "old": Peer("192.168.1.12", "10.244.4.0/24"),
}


def table(name, *, key="", routed=()):
    neighbors = NeighborTable(name, key or NODES[name].probe_key)
    neighbors.update(
        {other: peer for other, peer in NODES.items() if other != name}, NODES[name].address, routed=routed
    )
    return neighbors


def exchange(a, other, *, now=0.0, seen_as=ADDRESS_A):
    answers = [answer for probe in a.probes(now) if (answer := other.receive(probe.data, seen_as, now=now))]
    for answer in answers:
        a.receive(answer, ADDRESS_B, now=now)
    return answers


def test_only_the_node_that_replies_is_a_lan_neighbor_when_two_nodes_have_the_same_ip():
    a = table("a")
    exchange(a, table("b"))
    assert a.remote_nodes == {"far"}


def test_lan_neighbor_detection_rejects_forged_reflected_replayed_and_nat_translated_replies():
    a = table("a")
    (recorded,) = exchange(table("a"), table("b"))
    exchange(a, table("b", key="guessed"))
    exchange(a, table("b"), now=10, seen_as="10.0.0.1")
    challenge = a.probes(20)[0].data
    for data in (b"", recorded, challenge, recorded[:9] + challenge[9:17] + recorded[17:]):
        assert a.receive(data, ADDRESS_B, now=20) is None
    assert a.remote_nodes == {"b", "far"}


@pytest.mark.parametrize("seconds", [LOST_SECONDS, VERIFY_SECONDS])
def test_existing_lan_route_to_another_node_is_kept_until_reachability_probes_time_out(seconds):
    a = table("a", routed={"10.244.2.0/24"})
    a.verify(["b"] if seconds == VERIFY_SECONDS else [], 0)
    for now in range(int(seconds)):
        a.probes(now)
    assert "b" not in a.remote_nodes
    a.probes(seconds)
    assert "b" in a.remote_nodes


def test_lan_neighbor_detection_sends_only_three_probes_through_the_router_to_a_remote_node():
    a = table("a")
    assert sum(probe.is_routed for now in range(0, 86400, 60) for probe in a.probes(now)) == 2 * 3


def test_tunnel_to_a_node_is_marked_failed_after_unanswered_traffic_and_recovers_on_a_reply():
    state = TunnelState()
    state.demand("b", b"syn", now=0)
    for now, sent in ((1, 300), (11, 332), (60, 332), (61, 500)):
        state.observe({"b": PeerCounters(92, sent)}, now)
        assert not state.problems
    state.observe({"b": PeerCounters(92, 900)}, 80)
    assert (state.problems, state.wanted, state.demand("b", b"syn", now=80)) == ({"b": NO_ANSWER}, {}, False)
    state.advance(90, remote_nodes={"b"}, unreachable_nodes={"b"})
    assert set(state.wanted) == set(state.problems) == {"b"}
    state.observe({"b": PeerCounters(184, 1000)}, 91)
    assert not state.problems
    state.advance(91 + IDLE_SECONDS, remote_nodes={"b"}, unreachable_nodes=())
    assert not state.wanted


def test_unreachable_endpoints_are_excluded_from_service_backends():
    nodes = {
        "10.244.2.2": "b",
        "10.244.3.2": "far",
        ADDRESS_B: "far",
        "10.244.5.2": "cut",
        "10.244.6.2": "mute",
    }
    endpoints = tuple(
        discovery_v1.Endpoint(addresses=(address,), node_name=node) for address, node in nodes.items()
    )
    slices = [
        discovery_v1.EndpointSlice(
            address_type="IPv4", endpoints=endpoints, ports=(discovery_v1.EndpointPort(port=80),)
        )
    ]
    reachability = Reachability(
        frozenset({"far", "cut"}), {"cut": "why"}, frozenset({"mute"}), (ip_network("10.244.0.0/16"),)
    )

    def chosen(**more):
        return [
            each.address
            for each in select_endpoints(
                slices, core_v1.ServicePort(port=80), "a", "", reachability=reachability, **more
            ).cluster
        ]

    assert chosen() == ["10.244.2.2", "10.244.3.2"]
    assert chosen(prefers_site=True) == ["10.244.2.2"]
    assert unreachable_nodes(slices, reachability) == {"far": HOST_ADDRESS, "cut": "why"}
