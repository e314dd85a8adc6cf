"""Tests for choosing a direct route or a VXLAN tunnel to each peer.

Both ends must make the same choice, and each peer must appear exactly once in the plan.
"""

from dataclasses import replace
from ipaddress import IPv4Network, IPv6Address, IPv6Network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.host.network.base import Peer
from edgekube.host.network.peer_routes import (
    MIN_MTU,
    MIN_MTU6,
    VXLAN_OVERHEAD_BYTES,
    LanAddress,
    NextHop,
    RoutingMode,
    gateway_of,
    mac_of,
    plan_routes,
    pod_address6,
)

LAN = LanAddress(2, "192.168.1.10", 24, 1500)
SECOND_LAN = LanAddress(3, "192.168.7.10", 24, 1400)
LAN_PEER = Peer("192.168.1.11", "10.244.2.0/24")
REMOTE_PEER = Peer("172.16.0.9", "10.244.3.0/24")


def test_pod_traffic_is_routed_to_nodes_on_the_same_lan_and_tunneled_to_remote_nodes():
    plan = plan_routes(
        {"near": LAN_PEER, "far": REMOTE_PEER}, [LAN], mode=RoutingMode.AUTO, own="192.168.1.10"
    )
    assert plan.routes == {"10.244.2.0/24": NextHop("192.168.1.11", 2)}
    assert list(plan.tunnels) == ["10.244.3.0/24"]
    tunnel = plan.tunnels["10.244.3.0/24"]
    assert (tunnel.gateway, tunnel.remote, tunnel.mac.hex()) == ("10.244.3.1", "172.16.0.9", "02450af40301")
    assert plan.device
    assert plan.unreachable == {}


def test_routing_mode_setting_can_force_or_forbid_vxlan_tunnels_between_nodes():
    peers = {"near": LAN_PEER, "far": REMOTE_PEER}
    forced = plan_routes(peers, [LAN], mode=RoutingMode.VXLAN)
    assert forced.routes == {}
    assert set(forced.tunnels) == {"10.244.2.0/24", "10.244.3.0/24"}
    routed = plan_routes(peers, [LAN], mode=RoutingMode.ROUTES)
    assert set(routed.routes) == {"10.244.2.0/24"}
    assert not routed.device
    assert routed.unreachable == {"far": "the nodes share no LAN"}


def test_unneeded_vxlan_device_is_created_in_vxlan_routing_mode_but_not_in_auto_mode():
    assert not plan_routes({"near": LAN_PEER}, [LAN], mode=RoutingMode.AUTO).device
    assert plan_routes({}, [LAN], mode=RoutingMode.VXLAN).device


@pytest.mark.parametrize(
    ("peers", "lans", "mode", "pods", "device"),
    [
        ({}, [LAN], RoutingMode.AUTO, 1500, 0),
        ({"n": LAN_PEER}, [LAN], RoutingMode.AUTO, 1500, 0),
        ({"n": LAN_PEER, "f": REMOTE_PEER}, [LAN], RoutingMode.AUTO, 1450, 1450),
        ({}, [LAN], RoutingMode.VXLAN, 1450, 1450),
        # The smallest MTU is used, because the interface that leads to a peer behind a router is unknown.
        ({"n": LAN_PEER}, [LAN, SECOND_LAN], RoutingMode.AUTO, 1400, 0),
        ({"f": REMOTE_PEER}, [LAN, SECOND_LAN], RoutingMode.AUTO, 1350, 1350),
        ({"f": REMOTE_PEER}, [replace(LAN, mtu=9000)], RoutingMode.AUTO, 8950, 8950),
        ({"f": REMOTE_PEER}, [replace(LAN, mtu=600)], RoutingMode.AUTO, MIN_MTU, MIN_MTU),
        # Without a LAN address, the MTU is left unchanged.
        ({"n": LAN_PEER}, [], RoutingMode.AUTO, 0, 0),
    ],
)
def test_pod_mtu_is_smallest_interface_mtu_minus_tunnel_overhead(peers, lans, mode, pods, device):
    plan = plan_routes(peers, lans, mode=mode)
    assert (plan.pod_mtu, plan.device_mtu) == (pods, device)


def test_node_routes_without_a_tunnel_only_to_nodes_on_the_lan_of_its_advertised_address():
    peer = Peer("192.168.7.20", "10.244.4.0/24")
    # The peer would not treat this node as a neighbor, so this node must use a tunnel too.
    assert plan_routes({"p": peer}, [LAN, SECOND_LAN], mode=RoutingMode.AUTO, own=LAN.address).tunnels
    assert plan_routes({"p": peer}, [LAN, SECOND_LAN], mode=RoutingMode.AUTO, own=SECOND_LAN.address).routes
    # Just after an address change, every LAN counts until the new address is known.
    assert plan_routes({"p": peer}, [LAN, SECOND_LAN], mode=RoutingMode.AUTO, own="192.168.1.99").routes


def test_node_whose_ipv4_address_has_prefix_length_32_reaches_other_nodes_only_by_tunnel():
    lone = LanAddress(4, "100.64.0.1", 32, 1420)
    plan = plan_routes({"p": Peer("100.64.0.1", "10.244.4.0/24")}, [lone], mode=RoutingMode.AUTO)
    assert plan.unreachable == {"p": "100.64.0.1 is this node's own address"}
    plan = plan_routes({"p": Peer("100.64.0.2", "10.244.4.0/24")}, [lone], mode=RoutingMode.AUTO)
    assert (list(plan.tunnels), plan.pod_mtu) == (["10.244.4.0/24"], 1370)


@pytest.mark.parametrize(
    ("peer", "lans", "reason"),
    [
        (Peer("127.0.0.1", "10.244.4.0/24"), [LAN], "not a valid LAN address"),
        (Peer("192.168.1.10", "10.244.4.0/24"), [LAN], "own address"),
        (Peer("192.168.1.11", "10.244.1.128/25"), [LAN], "overlaps this node's 10.244.1.0/24"),
        (LAN_PEER, [], "no address on a LAN"),
    ],
)
def test_route_computation_gives_the_reason_why_another_node_is_unreachable(peer, lans, reason):
    plan = plan_routes({"p": peer}, lans, mode=RoutingMode.AUTO, pod_cidr="10.244.1.0/24")
    assert reason in plan.unreachable["p"]
    assert not plan.routes
    assert not plan.tunnels


LAN6 = LanAddress(2, "fd60::10", 64, 1500)
LAN_PEER6 = replace(LAN_PEER, address6="fd60::11", pod_cidr6="fd00:0:0:2::/64")
REMOTE_PEER6 = replace(REMOTE_PEER, pod_cidr6="fd00:0:0:3::/64")


def test_ipv6_pod_traffic_is_routed_on_a_shared_lan_and_tunneled_otherwise():
    peers = {"near": LAN_PEER6, "far": REMOTE_PEER6, "four": Peer("192.168.1.12", "10.244.4.0/24")}
    plan = plan_routes(
        peers, [LAN, LAN6], mode=RoutingMode.AUTO, own=LAN.address, pod_cidr6="fd00:0:0:1::/64"
    )
    assert plan.routes["fd00:0:0:2::/64"] == NextHop("fd60::11", 2)
    assert plan.tunnels["fd00:0:0:3::/64"] == replace(plan.tunnels["10.244.3.0/24"], gateway="fd00:0:0:3::1")
    assert len(plan.routes) + len(plan.tunnels) == 5
    # If this node has no IPv6 LAN, only the neighbor's IPv6 CIDR goes through the tunnel.
    plan = plan_routes({"near": LAN_PEER6}, [LAN], mode=RoutingMode.AUTO, pod_cidr6="fd00:0:0:1::/64")
    assert (list(plan.routes), list(plan.tunnels)) == (["10.244.2.0/24"], ["fd00:0:0:2::/64"])
    assert plan.pod_mtu == 1450
    # A node without an IPv6 pod CIDR ignores its peers' IPv6 CIDRs.
    assert plan_routes({"near": LAN_PEER6}, [LAN, LAN6], mode=RoutingMode.VXLAN).tunnels.keys() == {
        "10.244.2.0/24"
    }


def test_pod_mtu_is_at_least_ipv6_minimum_in_dual_stack_cluster():
    small = replace(LAN, mtu=1290)
    assert (
        plan_routes({"f": REMOTE_PEER6}, [small], mode=RoutingMode.AUTO, pod_cidr6="fd00::/64").pod_mtu
        == MIN_MTU6
    )


@given(st.lists(st.ip_addresses(v=4), min_size=1, max_size=20, unique=True), st.sampled_from([48, 64, 96]))
def test_distinct_pod_ipv4_addresses_map_to_distinct_ipv6_addresses(addresses, prefix):
    network = IPv6Network(f"fd00:1:2:3::/{prefix}", strict=False)
    found = {pod_address6(str(network), str(address)) for address in addresses}
    assert len(found) == len(addresses)
    assert all(IPv6Address(address) in network for address in found)


ADDRESSES = st.integers(0, 3).flatmap(lambda lan: st.integers(1, 30).map(lambda host: f"10.{lan}.0.{host}"))
NODES = st.lists(ADDRESSES, min_size=2, max_size=6, unique=True)


@given(addresses=NODES, mode=st.sampled_from(RoutingMode), prefix=st.sampled_from([8, 16, 24, 27]))
def test_each_pair_of_nodes_agrees_on_whether_to_tunnel_their_pod_traffic(addresses, mode, prefix):
    nodes = {f"n{number}": Peer(address, f"10.244.{number}.0/24") for number, address in enumerate(addresses)}
    chosen = {}
    for name, node in nodes.items():
        others = {other: peer for other, peer in nodes.items() if other != name}
        lans = [LanAddress(2, node.address, prefix, 1500), LanAddress(3, "172.17.0.1", 16, 1500)]
        plan = plan_routes(others, lans, mode=mode, own=node.address, pod_cidr=node.pod_cidr)
        assert len(plan.routes) + len(plan.tunnels) + len(plan.unreachable) == len(others)
        assert not plan.routes.keys() & plan.tunnels.keys()
        assert plan.pod_mtu == 1500 - (VXLAN_OVERHEAD_BYTES if plan.device else 0)
        for other, peer in others.items():
            chosen[name, other] = peer.pod_cidr in plan.tunnels
    assert all(tunnel == chosen[there, here] for (here, there), tunnel in chosen.items())


@given(st.integers(0, 255), st.integers(16, 30))
def test_tunnel_mac_addresses_are_locally_administered_and_unique(number, prefix):
    blocks = list(IPv4Network(f"10.{number}.0.0/16").subnets(new_prefix=min(prefix, 22)))
    macs = {mac_of(gateway_of(str(block))) for block in blocks}
    assert len(macs) == len(blocks)
    assert all(mac[0] & 3 == 2 for mac in macs)


def test_ipv6_only_nodes_get_ipv6_routes_and_tunnels():
    local = LanAddress(2, "fe80::10", 64, 1500)
    home = LanAddress(2, "fd60::10", 64, 1500)
    near = Peer("fd60::11", "fd00:0:0:2::/64")
    far = Peer("fd61::9", "fd00:0:0:3::/64")
    nowhere = Peer("fe80::9", "fd00:0:0:4::/64")
    peers = {"near": near, "far": far, "nowhere": nowhere}
    plan = plan_routes(
        peers, [LAN, local, home], mode=RoutingMode.AUTO, own="fd60::10", pod_cidr="fd00:0:0:1::/64"
    )
    assert plan.routes == {"fd00:0:0:2::/64": NextHop("fd60::11", 2)}
    (tunnel,) = plan.tunnels.values()
    assert (tunnel.gateway, tunnel.remote, tunnel.mac.hex()) == ("fd00:0:0:3::1", "fd61::9", "024600000003")
    assert list(plan.unreachable) == ["nowhere"]
    # The outer header is 20 bytes longer.
    assert plan.pod_mtu == 1430


@pytest.mark.parametrize("index", [2, 3])
def test_routes_of_both_families_use_the_interface_with_the_address_of_the_node(index):
    lans = [LanAddress(each, f"192.0.2.{each}", 24, 1500) for each in (2, 3)]
    lans += [LanAddress(each, f"fd00::{each}", 64, 1500) for each in (2, 3)]
    peers = {"peer": Peer("192.0.2.9", "10.244.2.0/24", "fd00::9", "fd01:2::/64")}
    plan = plan_routes(
        peers,
        lans,
        mode=RoutingMode.AUTO,
        own=f"192.0.2.{index}",
        pod_cidr="10.244.1.0/24",
        pod_cidr6="fd01:1::/64",
    )
    assert [hop.index for hop in plan.routes.values()] == [index, index]
