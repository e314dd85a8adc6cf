"""Tests the choice of the node that announces a load balancer's addresses."""

import pytest

from edgekube.api.types import core_v1, meta_v1
from edgekube.server.cloud.base import LoadBalancerStatus
from edgekube.server.controllers.cloud.announcer import AddressUser, Announcement, plan_announcement

LAN = "192.0.2.0/24"
SUBNETS = {
    **{f"n{number}": LAN for number in range(10)},
    "vlan": f"{LAN},198.51.100.0/25",
    "wide": "10.0.0.0/22,2001:db8::/64",
    "narrow": "10.0.2.0/24",
    "broken": "nonsense,,198.51.100.1/24",
}
NODES = [
    core_v1.Node(metadata=meta_v1.ObjectMeta(name=name, annotations={"edgekube.io/subnets": subnets}))
    for name, subnets in SUBNETS.items()
]


def user(uid="a", *, current="", targets=SUBNETS):
    meta = meta_v1.ObjectMeta(uid=uid, annotations={"edgekube.io/announced-by": current})
    return AddressUser(core_v1.Service(metadata=meta), frozenset(targets))


def plan(own, *addresses, sharers=(), nodes=NODES):
    assigned = LoadBalancerStatus(addresses or ("192.0.2.100",), pool="iot")
    return plan_announcement(own, assigned, sharers=sharers, nodes=nodes)


def test_node_is_chosen_deterministically_and_kept_if_available():
    first = plan(user()).node
    assert plan(user(), nodes=NODES[::-1]).node == first
    second = plan(user(current=first, targets=SUBNETS.keys() - {first})).node
    assert second not in {"", first}
    assert plan(user(current=second)).node == second
    assert len({plan(user(f"s{number}")).node for number in range(50)}) > 5


@pytest.mark.parametrize(
    ("addresses", "expected"),
    [(["198.51.100.7"], "vlan"), (["10.0.3.7"], "wide"), (["10.0.2.7", "2001:db8::7"], "wide")],
)
def test_only_a_node_in_the_subnets_of_the_addresses_announces_them(addresses, expected):
    for current in SUBNETS:
        assert plan(user(current=current), *addresses) == Announcement(expected)


@pytest.mark.parametrize(
    ("addresses", "node", "reason"),
    [
        (["198.51.100.200"], "", "PoolOutsideSubnet"),
        (["192.0.2.7", "2001:db8:1::7"], "n1", "PoolOutsideSubnet"),
        (["198.51.100.7"], "", "PoolNotAnnounced"),
    ],
)
def test_address_that_no_target_can_announce_is_a_problem(addresses, node, reason):
    found = plan(user(targets={"n1"}), *addresses)
    assert (found.node, found.problem.reason) == (node, reason)
    assert f"{addresses[-1]} of the pool iot" in found.problem.message


def test_service_without_targets_has_no_problem():
    assert plan(user(targets=())) == Announcement()


def test_services_that_share_an_address_get_a_node_that_suits_both():
    anywhere = user("a", current="n1")
    local = user("b", targets={"n2"})
    assert plan(anywhere, sharers=[local]) == plan(local, sharers=[anywhere]) == Announcement("n2")
    elsewhere = user("c", targets={"n3"})
    found = plan(elsewhere, sharers=[local])
    assert (found.node, found.problem.reason) == ("n2", "PoolNotAnnounced")
