"""Tests for the netlink messages that a change of NetworkPolicies produces."""

import random

from edgekube.host.network.base import Transport
from edgekube.host.network.nftables.policy_layout import PolicyTable, chain_of, ports_set_of, write_change
from edgekube.host.network.nftables.transaction import Transaction
from edgekube.host.network.policy import (
    AllowRule,
    DesiredPolicies,
    Direction,
    IsolatedPod,
    PodPort,
    Policy,
    PortRange,
)

IN = Direction.INGRESS
OUT = Direction.EGRESS
WEB = Policy(IN, "a/web")
DB = Policy(IN, "a/db")
HTTP = PortRange(Transport.TCP, 80, 80)
FROM_APP = AllowRule(peers=("app",), ports=(HTTP,))


def steps(old, new):
    change = Transaction("t")
    write_change(change, PolicyTable(old), PolicyTable(new))
    return [step.description for step in change.steps]


def desired_policies(*, pods=("10.244.1.2",), peers=("10.244.2.2",), grants=(FROM_APP,), **more):
    return DesiredPolicies(
        isolated={IsolatedPod(IN, address): (WEB,) for address in pods},
        policies={WEB: grants},
        addresses={"app": frozenset(peers)},
        **more,
    )


def test_unchanged_network_policies_produce_no_netlink_messages():
    assert steps(desired_policies(), desired_policies()) == []


def test_adding_or_removing_a_network_policy_peer_takes_one_netlink_message():
    assert steps(desired_policies(), desired_policies(peers=("10.244.2.2", "10.244.2.3"))) == [
        "elements of peers-app"
    ]
    assert steps(desired_policies(), desired_policies(peers=())) == ["elements of peers-app"]


def test_adding_a_named_port_to_a_network_policy_takes_one_netlink_message():
    grant = (AllowRule(any_peer=True, port_sets=("http",)),)
    pod_ports = [
        frozenset(PodPort(f"10.244.1.{n}", Transport.TCP, 80) for n in range(count)) for count in (1, 2)
    ]
    old, new = (desired_policies(grants=grant, port_sets={"http": held}) for held in pod_ports)
    assert steps(old, new) == ["elements of ports-http"]


def test_adding_a_pod_to_existing_network_policies_changes_only_nftables_set_elements():
    descriptions = steps(desired_policies(), desired_policies(pods=("10.244.1.2", "10.244.1.3")))
    assert descriptions == ["elements of itself", "elements of isolated-ingress"]


def test_network_policy_change_rewrites_only_the_nftables_chain_of_that_policy():
    descriptions = steps(desired_policies(), desired_policies(grants=(AllowRule(peers=("app",)),)))
    assert descriptions == ["flush chain ingress-a/web", "rule in ingress-a/web"]


def test_unused_network_policy_chains_and_sets_are_deleted_from_nftables():
    descriptions = steps(desired_policies(), DesiredPolicies())
    assert descriptions[-3:-1] == [
        "delete chain pods-ingress-" + descriptions[-3].rsplit("-", 1)[1],
        "delete chain ingress-a/web",
    ]
    assert descriptions[-1] == "delete set peers-app"
    assert steps(DesiredPolicies(), desired_policies()).count("set peers-app") == 1


def test_reported_nftables_rule_and_set_element_counts_for_network_policies_are_accurate():
    old = PolicyTable(DesiredPolicies())
    grants = (
        AllowRule(peers=("app", "other"), ports=(HTTP, PortRange(Transport.UDP))),
        AllowRule(cidrs=("192.0.2.0/24",), peers=("app",)),
        AllowRule(any_peer=True),
    )
    new = PolicyTable(
        DesiredPolicies(
            isolated={
                IsolatedPod(IN, "10.244.1.2"): (WEB, DB),
                IsolatedPod(OUT, "10.244.1.2"): (Policy(OUT, "a/web"),),
            },
            policies={WEB: grants, DB: (), Policy(OUT, "a/web"): grants},
            addresses={"app": frozenset({"10.244.2.2"}), "other": frozenset()},
        )
    )
    change = Transaction("t")
    write_change(change, old, new)
    rules, elements = new.count()
    written = sum(step.description.startswith("rule in") for step in change.steps)
    assert rules - PolicyTable(DesiredPolicies()).count()[0] == written == 2 * (4 + 2 + 1) + 3 + 2
    assert elements == {
        "peers-app": 1,
        "peers-other": 0,
        "itself": 1,
        "isolated-ingress": 1,
        "isolated-egress": 1,
    }


def test_long_network_policy_names_give_unique_nftables_chain_names_within_the_length_limit():
    rng = random.Random(1)
    long = ["n" * 63 + "/" + "".join(rng.choice("abc") for _ in range(253)) for _ in range(20)]
    names = [chain_of(Policy(direction, name)) for direction in Direction for name in long]
    assert len(set(names)) == len(names)
    assert max(map(len, names)) < 256
    assert len(ports_set_of(long[0])) < 256
