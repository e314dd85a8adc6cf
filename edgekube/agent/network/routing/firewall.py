"""Keep the host's firewall open for cluster traffic, or report a problem if that is impossible.

Like k3s, the agent adds rules to iptables' built-in chains, which Docker and ufw use. The rule comes last, so
it replaces only the firewall's default action, and an administrator's explicit denials still apply. Other
nftables tables, such as firewalld's, belong to their programs and are never changed.
"""

import asyncio
import logging
import shlex
from collections.abc import Awaitable, Callable, Sequence

from edgekube.agent.network.routing.blocking_chains import (
    SamplePacket,
    find_blocking_chains,
    find_suspect_chains,
)
from edgekube.host.network.base import NetworkError
from edgekube.host.network.foreign_rules import (
    ACCEPT_ARGUMENTS,
    CLUSTER_MARK,
    Chain,
    ClusterTraffic,
    HostFirewall,
    Rule,
    RuleChange,
    Verdict,
)
from edgekube.lib.aio import wait_for_event
from edgekube.lib.problems import Problem, Problems

log = logging.getLogger(__name__)

REASON = "FirewallBlocksPods"
_UNCERTAIN_REASON = "FirewallMayBlockPods"
_UNREADABLE_SECONDS = 40.0
"""The time for which reading may fail without a problem. Another program can hold the lock of iptables."""
_CHECK_SECONDS = 10.0
"""The time between checks. The kernel reports no changes of legacy iptables or of listening ports."""
_SETTLE_SECONDS = 0.5
"""The time to wait after a change of the ruleset, because a firewall loads its rules in several steps."""
_MAX_CHANGES = 16
"""The maximum number of changes in one check. Moving the rule in all six built-in chains takes twelve."""
_UFW_LOG_CHAINS = ("ufw-after-logging-", "ufw6-after-logging-")
"""ufw logs each packet that reaches these chains as blocked."""


def plan_rule(chains: Sequence[Chain], families: Sequence[str]) -> RuleChange | None:
    """Return the next change to iptables' built-in chains, or None if all of edgekube's rules are in place.

    Args:
        chains: The chains of other programs.
        families: The IP families of the cluster, as `ip` and `ip6`.
    """
    for chain in chains:
        if not chain.is_built_in:
            continue
        others = [rule for rule in chain.rules if rule not in chain.own_rules]
        dropping = [rule for rule in others if _always_drops(rule, chain, chains)]
        logging_rules = [rule for rule in others if rule.target.startswith(_UFW_LOG_CHAINS)]
        end = min((others.index(rule) for rule in (*dropping, *logging_rules)), default=len(others))
        is_needed = chain.family in families and bool(chain.drops or dropping)
        for rule in chain.own_rules:
            if not is_needed or chain.rules.index(rule) != end:
                return RuleChange(chain=chain, handle=rule.handle, delete=True)
        if is_needed and not chain.own_rules:
            return RuleChange(chain=chain, handle=others[end].handle if end < len(others) else 0)
    return None


def _always_drops(rule: Rule, chain: Chain, chains: Sequence[Chain]) -> bool:
    """Return whether a rule drops every packet, or leads to a chain that accepts or drops every packet."""
    if rule.matches:
        return False
    targets = (each for each in chains if each.name == rule.target and each.shares_table(chain))
    for inner in (inner for target in targets for inner in target.rules):
        if inner.verdict is Verdict.RETURN:
            return False
        if inner.verdict is Verdict.DROP and not inner.matches:
            return True
    return rule.verdict is Verdict.DROP


def plan_problem(
    chains: Sequence[Chain], packets: Sequence[SamplePacket], *, traffic: ClusterTraffic
) -> Problem | None:
    """Describe the chains that drop cluster traffic, with a command that makes all of them accept it."""
    if blocking := find_blocking_chains(chains, packets):
        reason = REASON
        verdict = "This node's firewall blocks the cluster"
    elif blocking := find_suspect_chains(chains, packets):
        reason = _UNCERTAIN_REASON
        verdict = "The agent cannot evaluate all rules of this node's firewall. Unless one of those applies"
    else:
        return None
    commands = dict.fromkeys(_command(each.chain, traffic) for each in blocking)
    is_permanent = all(each.chain.table == "firewalld" for each in blocking)
    return Problem(
        reason=reason,
        message=f"{verdict}: {'; '.join(map(str, blocking))}",
        variant="Firewalld" if is_permanent else "",
        values={"command": " && ".join(commands)},
    )


def _command(chain: Chain, traffic: ClusterTraffic) -> str:
    if chain.table == "firewalld":
        sources = (f"--add-source={cidr}" for cidr in traffic.cluster_cidrs)
        ports = sorted(f"--add-port={port}/{kind.name.lower()}" for kind, port in traffic.cluster_ports)
        ports += (f"--add-port={port}/tcp" for port in sorted(traffic.ingress_ports))
        # The zone covers the traffic from pods, and the policy covers the traffic to them.
        changes = (
            f"--zone=trusted {' '.join(sources)}",
            " ".join(ports),
            "--policy=edgekube --set-target=ACCEPT",
            "--policy=edgekube --add-ingress-zone=ANY",
            "--policy=edgekube --add-egress-zone=trusted",
        )
        steps = " && ".join(f"sudo firewall-cmd --permanent {change}" for change in changes)
        # The first command fails if the policy already exists.
        return f"sudo firewall-cmd --permanent --new-policy=edgekube; {steps} && sudo firewall-cmd --reload"
    if chain.legacy:
        return shlex.join(("sudo", f"{chain.family}tables-legacy", "-I", chain.name, *ACCEPT_ARGUMENTS))
    rule = f"meta mark and {CLUSTER_MARK:#x} == {CLUSTER_MARK:#x} accept"
    return f"sudo nft insert rule {shlex.join((chain.family, chain.table, chain.name))} {rule}"


class FirewallKeeper:
    """The loop that keeps edgekube's rules in the host's firewall, and checks their effect."""

    def __init__(
        self,
        firewall: HostFirewall,
        problems: Problems,
        *,
        traffic: Callable[[], Awaitable[ClusterTraffic]],
        sample_packets: Callable[[ClusterTraffic], Awaitable[Sequence[SamplePacket]]],
    ) -> None:
        """Create the loop.

        Args:
            firewall: Reads and changes the rules of other programs.
            problems: Receives the problem while the firewall blocks the cluster.
            traffic: Returns the traffic to allow. It is called only on a machine with a firewall.
            sample_packets: Returns packets that no firewall should drop.
        """
        self._firewall = firewall
        self._problems = problems
        self._traffic = traffic
        self._sample_packets = sample_packets
        self._changed = asyncio.Event()
        self._unreadable_since: float | None = None

    def rules_changed(self) -> None:
        """Schedule a check. Call this when nftables or the cluster's nodes have changed."""
        self._changed.set()

    async def run(self) -> None:
        """Check the firewall periodically and after each change, until canceled."""
        while True:
            self._changed.clear()
            await self.check_once()
            await wait_for_event(self._changed, _CHECK_SECONDS)
            await asyncio.sleep(_SETTLE_SECONDS)

    async def check_once(self) -> None:
        """Repair edgekube's rules in the firewall, and report or clear the problem."""
        try:
            chains = await self._firewall.chains()
        except NetworkError as error:
            self._report_unreadable(error)
            return
        self._unreadable_since = None
        try:
            problem = await self._open(chains)
        except NetworkError as error:
            message = f"The agent cannot allow the cluster's traffic in this node's firewall: {error}"
            problem = Problem(reason=REASON, message=message, variant="Error")
        self._problems.update("firewall", [problem] if problem else [])

    def _report_unreadable(self, error: NetworkError) -> None:
        log.debug("%s", error)
        now = asyncio.get_running_loop().time()
        if self._unreadable_since is None:
            self._unreadable_since = now
        if now - self._unreadable_since >= _UNREADABLE_SECONDS:
            message = f"The agent can neither check nor open this node's firewall: {error}"
            problem = Problem(reason=_UNCERTAIN_REASON, message=message, variant="Error")
            self._problems.update("firewall", [problem])

    async def _open(self, chains: Sequence[Chain]) -> Problem | None:
        can_drop = any(
            chain.drops or any(rule.verdict is Verdict.DROP for rule in chain.rules) for chain in chains
        )
        traffic = await self._traffic() if can_drop else None
        await self._firewall.mark(traffic)
        families = ["ip6" if ":" in cidr else "ip" for cidr in traffic.cluster_cidrs] if traffic else []
        for _ in range(_MAX_CHANGES):
            change = plan_rule(chains, families)
            if change is None:
                break
            await self._firewall.apply(change)
            chains = await self._firewall.chains()
        return plan_problem(chains, await self._sample_packets(traffic), traffic=traffic) if traffic else None
