"""Tests for the detection of firewall rules that drop pod traffic."""

import pytest

from edgekube.agent.network.routing.blocking_chains import (
    find_blocking_chains,
    sample_kubelet_packet,
    sample_packets,
)
from edgekube.host.network.foreign_rules import Chain, Field, Hook, Match, Rule, Verdict

ACCEPT = Verdict.ACCEPT
DROP = Verdict.DROP
NONE = Verdict.NONE
ESTABLISHED = Match(Field.STATE, bytes(4), (2).to_bytes(4, "little"), equal=False)
DOCKER = Match(Field.OUT, b"docker0".ljust(16, b"\0"))
UNKNOWN = Match()
PACKETS = sample_packets("10.244.1.2", "10.96.0.10")


def forward(*rules: Rule, drops: bool = True, family: str = "ip", hook: Hook = Hook.FORWARD) -> Chain:
    return Chain(family=family, table="filter", name="FORWARD", hook=hook, drops=drops, rules=rules)


def sub(name: str, *rules: Rule) -> Chain:
    return Chain(family="ip", table="filter", name=name, rules=rules)


@pytest.mark.parametrize(
    ("chains", "stopped"),
    [
        ([forward()], True),
        ([forward(drops=False)], False),
        ([forward(family="ip6")], False),
        ([forward(family="inet")], True),
        ([forward(hook=Hook.NONE)], False),
        # Docker's rules accept only traffic to its own bridges.
        ([forward(Rule((), NONE), Rule((DOCKER, ESTABLISHED), ACCEPT), Rule((DOCKER,), ACCEPT))], True),
        ([forward(Rule((ESTABLISHED,), ACCEPT))], True),
        ([forward(Rule((), ACCEPT))], False),
        # A match that the detector does not understand might accept the packet.
        ([forward(Rule((UNKNOWN,), ACCEPT))], False),
        ([forward(Rule((UNKNOWN, DOCKER), ACCEPT))], True),
        ([forward(Rule((UNKNOWN,), DROP), drops=False)], False),
        ([forward(Rule((Match(Field.IN, b"ek"),), ACCEPT), Rule((Match(Field.OUT, b"ek"),), ACCEPT))], False),
        ([forward(Rule((ESTABLISHED,), DROP), drops=False)], False),
        ([forward(Rule((Match(Field.SOURCE, b"\x0a\xf4"),), DROP), drops=False)], True),
        ([forward(Rule((), Verdict.JUMP, "user")), sub("user", Rule((), Verdict.RETURN))], True),
        ([forward(Rule((), Verdict.JUMP, "user")), sub("user", Rule((), ACCEPT))], False),
        ([forward(Rule((), Verdict.JUMP, "user"), drops=False), sub("user", Rule((), DROP))], True),
        ([forward(Rule((UNKNOWN,), Verdict.JUMP, "user")), sub("user", Rule((), ACCEPT))], False),
        ([forward(Rule((UNKNOWN,), Verdict.JUMP, "user")), sub("user", Rule((DOCKER,), ACCEPT))], True),
        ([forward(Rule((), Verdict.GOTO, "user"), Rule((), ACCEPT)), sub("user")], True),
        ([forward(Rule((UNKNOWN,), Verdict.GOTO, "user"), Rule((), DROP)), sub("user")], False),
        ([forward(Rule((), Verdict.JUMP, "missing"))], False),
        ([forward(Rule((), Verdict.JUMP, "loop")), sub("loop", Rule((), Verdict.JUMP, "loop"))], False),
    ],
)
def test_firewall_chain_of_another_program_is_reported_only_if_it_certainly_drops_pod_traffic(
    chains, stopped
):
    assert bool(find_blocking_chains(chains, PACKETS)) is stopped


def test_warning_about_another_programs_firewall_chain_states_which_traffic_is_dropped():
    (found,) = find_blocking_chains([forward(Rule((Match(Field.OUT, b"ek"),), ACCEPT))], PACKETS)
    assert str(found) == "chain FORWARD of table ip filter drops traffic from pods"
    both = find_blocking_chains([forward(family="inet")], (*PACKETS, *sample_packets("fd00::2", "")))
    assert len(both[0].dropped) == 3
    closed = Chain(family="inet", table="fw", name="in", hook=Hook.INPUT, drops=True)
    (found,) = find_blocking_chains([closed], PACKETS)
    assert found.dropped == ("DNS queries from pods",)
    open_for_dns = Rule((Match(Field.PROTOCOL, b"\x11"), Match(Field.PORT, b"\0\xfd")), ACCEPT)
    opened = Chain(family="inet", table="fw", name="in", hook=Hook.INPUT, drops=True, rules=(open_for_dns,))
    assert find_blocking_chains([opened], PACKETS) == []


def test_input_chain_that_accepts_only_translated_connections_is_reported_until_pods_are_trusted():
    """firewalld's input chain works in this way."""
    packets = [*PACKETS, sample_kubelet_packet("10.244.1.2", "192.168.1.5", port=10250)]
    dnat = Match(Field.STATUS, bytes(4), b"\x20\0\0\0", equal=False)
    rules = (Rule((dnat,), ACCEPT), Rule((), DROP))
    (found,) = find_blocking_chains([forward(*rules, hook=Hook.INPUT)], packets)
    assert found.dropped == ("TCP port 10250 from pods",)
    trusted = Rule((Match(Field.SOURCE, b"\x0a\xf4"),), ACCEPT)
    assert find_blocking_chains([forward(trusted, *rules, hook=Hook.INPUT)], packets) == []


def test_node_without_a_default_route_has_the_same_kinds_of_packets():
    without_route = sample_packets("10.244.1.2", "10.96.0.10", lan="")
    assert [each.hook for each in without_route] == [each.hook for each in PACKETS]
