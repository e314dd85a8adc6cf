"""Tests that a crash while writing nftables rules leaves either the old or the new rules, never a mix.

A process changes the kernel only through system calls, so the tests simulate a crash before and after each
system call of each operation. tests/contract/test_service_traffic.py kills real processes during a call.
"""

import asyncio
import itertools
import re
import subprocess
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import Any

import pytest

from edgekube.host.network.base import ANY_IPV4, ANY_IPV6, Backend, ForwardingRule, Frontend, Transport
from edgekube.host.network.netlink.messages import NetfilterSocket
from edgekube.host.network.nftables import pod_masquerade
from edgekube.host.network.nftables.policy_rules import NftablesPolicyRules
from edgekube.host.network.nftables.service_layout import ClusterCidrs
from edgekube.host.network.nftables.service_rules import NftablesServiceRules
from edgekube.host.network.policy import AllowRule, DesiredPolicies, Direction, IsolatedPod, Policy

pytestmark = [pytest.mark.root, pytest.mark.usefixtures("namespace")]

CIDRS = ClusterCidrs(
    service_cidr="10.96.0.0/16",
    cluster_cidr="10.244.0.0/16",
    service_cidr6="fd96::/112",
    cluster_cidr6="fd00:244::/48",
)


class Killed(BaseException):
    """Simulates the death of the process. The code under test must not catch it."""


def ruleset() -> dict[str, str]:
    """Return the kernel's ruleset by table, with set elements sorted."""
    listed = subprocess.run(
        ["nft", "list", "ruleset"], check=True, capture_output=True, text=True, timeout=20
    )
    ordered = re.sub(
        r"\{([^{}]*)\}", lambda found: str(sorted(found[1].replace("\n", " ").split(","))), listed.stdout
    )
    ordered = re.sub(r"\s+", " ", ordered)
    return {part.split(" {")[0]: part for part in re.split(r"(?=\btable ip6? )", ordered) if part.strip()}


def killed_at(number: int, work: Callable[[], Awaitable[None]]) -> bool:
    """Run `work`, and simulate a crash at the given system call boundary, counted from 1.

    Returns:
        False if `work` finished before it reached that boundary.
    """
    seen = itertools.count(1)

    def around(real: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            if next(seen) == number:
                raise Killed
            answer = real(*arguments)
            if next(seen) == number:
                raise Killed
            return answer

        return call

    with pytest.MonkeyPatch.context() as patch:
        for name in ("send", "receive"):
            patch.setattr(NetfilterSocket, name, around(getattr(NetfilterSocket, name)))
        try:
            asyncio.run(work())
        except Killed:
            return True
    return False


def crash_at_every_boundary(
    before: Callable[[], Awaitable[Any]], act: Callable[[Any], Awaitable[None]]
) -> int:
    """Crash `act` at each boundary in turn, and check that the ruleset is the old or the new one.

    Args:
        before: Writes the initial rules. Its result is passed to `act`.
        act: The operation to interrupt.

    Returns:
        The number of boundaries.
    """

    def start() -> Any:
        subprocess.run(["nft", "flush", "ruleset"], check=True, timeout=20)
        return asyncio.run(before())

    initial = start()
    old = ruleset()
    assert not killed_at(0, lambda: act(initial))
    new = ruleset()
    assert new != old
    for number in itertools.count(1):
        initial = start()
        died = killed_at(number, lambda initial=initial: act(initial))
        current = ruleset()
        assert current in (old, new), f"boundary {number}"
        if not died:
            return number - 1
    raise AssertionError


WEB = Frontend("10.96.0.7", Transport.TCP, 80)
PORT = Frontend(ANY_IPV4, Transport.UDP, 30053)
WEB6 = Frontend("fd96::7", Transport.TCP, 80)
PORT6 = Frontend(ANY_IPV6, Transport.UDP, 30053)


def dual_stack_rules(count: int, **more: Any) -> dict[Frontend, ForwardingRule]:
    """Return IPv4 and IPv6 Service rules that have `count` backends each."""
    four = tuple(Backend(f"10.244.1.{n}", 8080, local=True) for n in range(2, 2 + count))
    six = tuple(Backend(f"fd00:244::{n}", 8080, local=True) for n in range(2, 2 + count))
    return {
        front: ForwardingRule("a/web", backends, **more)
        for front, backends in ((WEB, four), (PORT, four), (WEB6, six), (PORT6, six))
    }


@dataclass(frozen=True)
class Change:
    put: dict[Frontend, ForwardingRule]
    drop: tuple[Frontend, ...] = ()


GUARDED = {
    front: replace(rule, source_ranges=("fd00::/16" if ":" in front.address else "10.0.0.0/8",))
    for front, rule in dual_stack_rules(2, masquerade=True).items()
}
MOVED = {front: ForwardingRule("a/web", rule.backends[::-1]) for front, rule in dual_stack_rules(2).items()}


@pytest.mark.parametrize(
    "step",
    [
        pytest.param("replace", id="replace"),
        pytest.param("clear", id="clear"),
        pytest.param(Change({}, tuple(dual_stack_rules(1))), id="drop"),
        pytest.param(Change(dual_stack_rules(3)), id="more", marks=pytest.mark.extended),
        pytest.param(Change(dual_stack_rules(1)), id="fewer", marks=pytest.mark.extended),
        pytest.param(Change(dual_stack_rules(0)), id="none", marks=pytest.mark.extended),
        pytest.param(Change(MOVED), id="moved", marks=pytest.mark.extended),
        pytest.param(Change(dual_stack_rules(2, affinity_seconds=60)), id="sticky"),
        pytest.param(Change(GUARDED), id="guarded"),
        pytest.param(Change({WEB._replace(port=81): dual_stack_rules(2)[WEB]}, (WEB, WEB6)), id="mixed"),
    ],
)
def test_crash_during_service_rule_update_leaves_old_or_new_rules(step):
    instances = []

    async def before():
        rules = NftablesServiceRules(CIDRS)
        instances.append(rules)
        await rules.replace(dual_stack_rules(2))
        return rules

    async def act(rules):
        if step == "replace":
            await rules.replace(dual_stack_rules(3))
        elif step == "clear":
            await rules.clear()
        else:
            await rules.change(step.put, step.drop)

    assert crash_at_every_boundary(before, act) >= 4

    async def next_process():
        rules = NftablesServiceRules(CIDRS)
        instances.append(rules)
        await rules.replace(dual_stack_rules(2))
        assert await rules.intact()

    asyncio.run(next_process())
    for rules in instances:
        rules.close()


def desired_policies(*cidrs: str) -> DesiredPolicies:
    policies = {
        Policy(Direction.INGRESS, f"a/{n}"): (AllowRule(cidrs=(cidr,)),) for n, cidr in enumerate(cidrs)
    }
    isolated = {IsolatedPod(Direction.INGRESS, pod): tuple(policies) for pod in ("10.244.1.2", "fd00:244::2")}
    return DesiredPolicies(isolated=isolated, policies=policies)


DESIRED_POLICIES = [
    desired_policies("10.0.0.0/8", "fd00::/16"),
    desired_policies("10.0.0.0/9", "10.1.0.0/16", "fd01::/16"),
    DesiredPolicies(),
]


@pytest.mark.parametrize("desired", DESIRED_POLICIES, ids=["other", "more", "none"])
@pytest.mark.parametrize("name", ["replace", "change"])
def test_crash_during_network_policy_rule_update_leaves_old_or_new_rules(name, desired):
    instances = []

    async def before():
        rules = NftablesPolicyRules()
        instances.append(rules)
        await rules.replace(desired_policies("192.0.2.0/24"))
        return rules

    assert crash_at_every_boundary(before, lambda rules: getattr(rules, name)(desired)) >= 4
    for rules in instances:
        rules.close()


@pytest.mark.parametrize(
    "cidrs",
    [
        ("10.244.1.0/24", "10.244.0.0/16", "10.96.0.0/16"),
        ("fd00:244:0:1::/64", "fd00:244::/48", "fd00:96::/112"),
    ],
    ids=["ip", "ip6"],
)
def test_crash_during_masquerade_update_leaves_old_or_new_rules(cidrs):
    async def before():
        pod_masquerade.program(cidrs[0].replace("1", "2"), *cidrs[1:])

    async def act(_nothing):
        pod_masquerade.program(*cidrs)

    assert crash_at_every_boundary(before, act) >= 4
