"""
The agent dies anywhere while it writes packet rules: the kernel has the old ones or the new ones, whole.

A process changes the kernel by system calls alone, so it is ended before and after every single one of
every operation; tests/contract/test_service_traffic.py ends real ones within a call.
"""

import asyncio
import itertools
import re
import subprocess
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import Any

import pytest

from edgekube.network.base import ANY_IPV4, ANY_IPV6, Backend, ForwardingRule, Frontend, Transport
from edgekube.network.netlink.messages import NetfilterSocket
from edgekube.network.nftables import pod_masquerade
from edgekube.network.nftables.policy_rules import NftablesPolicyRules
from edgekube.network.nftables.service_layout import ClusterCidrs
from edgekube.network.nftables.service_rules import NftablesServiceRules
from edgekube.network.policy import AllowRule, DesiredPolicies, Direction, IsolatedPod, Policy

pytestmark = [pytest.mark.root, pytest.mark.usefixtures("namespace")]

RANGES = ClusterCidrs(
    service_cidr="10.96.0.0/16",
    cluster_cidr="10.244.0.0/16",
    service_cidr6="fd96::/112",
    cluster_cidr6="fd00:244::/48",
)


class Killed(BaseException):
    """Raised where the process ends; nothing may catch it."""


def ruleset() -> dict[str, str]:
    """Return what the kernel has by table, elements in order."""
    listed = subprocess.run(
        ["nft", "list", "ruleset"], check=True, capture_output=True, text=True, timeout=20
    )
    ordered = re.sub(
        r"\{([^{}]*)\}", lambda found: str(sorted(found[1].replace("\n", " ").split(","))), listed.stdout
    )
    ordered = re.sub(r"\s+", " ", ordered)
    return {part.split(" {")[0]: part for part in re.split(r"(?=\btable ip6? )", ordered) if part.strip()}


def killed_at(number: int, work: Callable[[], Awaitable[None]]) -> bool:
    """Do `work` and end it at that boundary of a system call, from 1 up; False: it ended before."""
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


def sweep(before: Callable[[], Awaitable[Any]], act: Callable[[Any], Awaitable[None]]) -> int:
    """Do `act` on what `before` returns, killed at every boundary; return how many there were."""

    def start() -> Any:
        subprocess.run(["nft", "flush", "ruleset"], check=True, timeout=20)
        return asyncio.run(before())

    made = start()
    old = ruleset()
    assert not killed_at(0, lambda: act(made))
    new = ruleset()
    assert new != old
    for number in itertools.count(1):
        made = start()
        died = killed_at(number, lambda made=made: act(made))
        found = ruleset()
        assert found in (old, new), f"boundary {number}"
        if not died:
            return number - 1
    raise AssertionError


WEB = Frontend("10.96.0.7", Transport.TCP, 80)
PORT = Frontend(ANY_IPV4, Transport.UDP, 30053)
WEB6 = Frontend("fd96::7", Transport.TCP, 80)
PORT6 = Frontend(ANY_IPV6, Transport.UDP, 30053)


def both(count: int, **more: Any) -> dict[Frontend, ForwardingRule]:
    """Return Services of both families with so many backends."""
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
    for front, rule in both(2, masquerade=True).items()
}
MOVED = {front: ForwardingRule("a/web", rule.backends[::-1]) for front, rule in both(2).items()}


@pytest.mark.parametrize(
    "step",
    [
        pytest.param("replace", id="replace"),
        pytest.param("clear", id="clear"),
        pytest.param(Change({}, tuple(both(1))), id="drop"),
        pytest.param(Change(both(3)), id="more"),
        pytest.param(Change(both(1)), id="fewer"),
        pytest.param(Change(both(0)), id="none"),
        pytest.param(Change(MOVED), id="moved"),
        pytest.param(Change(both(2, affinity_seconds=60)), id="sticky"),
        pytest.param(Change(GUARDED), id="guarded"),
        pytest.param(Change({WEB._replace(port=81): both(2)[WEB]}, (WEB, WEB6)), id="mixed"),
    ],
)
def test_services_are_old_or_new(step):
    made = []

    async def before():
        rules = NftablesServiceRules(RANGES)
        made.append(rules)
        await rules.replace(both(2))
        return rules

    async def act(rules):
        if step == "replace":
            await rules.replace(both(3))
        elif step == "clear":
            await rules.clear()
        else:
            await rules.change(step.put, step.drop)

    assert sweep(before, act) >= 4

    async def next_process():
        rules = NftablesServiceRules(RANGES)
        made.append(rules)
        await rules.replace(both(2))
        assert await rules.intact()

    asyncio.run(next_process())
    for rules in made:
        rules.close()


def policing(*cidrs: str) -> DesiredPolicies:
    policies = {
        Policy(Direction.INGRESS, f"a/{n}"): (AllowRule(cidrs=(cidr,)),) for n, cidr in enumerate(cidrs)
    }
    isolated = {IsolatedPod(Direction.INGRESS, pod): tuple(policies) for pod in ("10.244.1.2", "fd00:244::2")}
    return DesiredPolicies(isolated=isolated, policies=policies)


WISHES = [
    policing("10.0.0.0/8", "fd00::/16"),
    policing("10.0.0.0/9", "10.1.0.0/16", "fd01::/16"),
    DesiredPolicies(),
]


@pytest.mark.parametrize("wish", WISHES, ids=["other", "more", "none"])
@pytest.mark.parametrize("name", ["replace", "change"])
def test_policies_are_old_or_new(name, wish):
    made = []

    async def before():
        rules = NftablesPolicyRules()
        made.append(rules)
        await rules.replace(policing("192.0.2.0/24"))
        return rules

    assert sweep(before, lambda rules: getattr(rules, name)(wish)) >= 4
    for rules in made:
        rules.close()


@pytest.mark.parametrize(
    "cidrs",
    [
        ("10.244.1.0/24", "10.244.0.0/16", "10.96.0.0/16"),
        ("fd00:244:0:1::/64", "fd00:244::/48", "fd00:96::/112"),
    ],
    ids=["ip", "ip6"],
)
def test_masquerading_is_old_or_new(cidrs):
    async def before():
        pod_masquerade.program(cidrs[0].replace("1", "2"), *cidrs[1:])

    async def act(_nothing):
        pod_masquerade.program(*cidrs)

    assert sweep(before, act) >= 4
