"""
Detects network problems that only an administrator can solve, and reports each once as an event of the Node.

These are other programs' firewall rules that drop pods' packets, and a full conntrack table.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence

from edgekube.api.resource import Key
from edgekube.network.base import ConntrackUsage, NetworkError, ServiceRules
from edgekube.network.foreign_rules import ForeignRules
from edgekube.node_state.reporter import NodeEvent, Reporter
from edgekube.proxy.routing.blocking_chains import SamplePacket, find_blocking_chains

log = logging.getLogger(__name__)

FULL_RATIO = 0.95
RECOVERED_RATIO = 0.85
"""Usage of the conntrack table from which on it is reported as full, and below which as recovered."""
CONNTRACK_FULL = "ConnectionTableFull"
FOREIGN_RULES_DROP = "ForeignRulesDropPodTraffic"
"""Reasons of the events."""


def is_conntrack_full(flows: ConntrackUsage, *, before: bool) -> bool:
    """Tell whether the conntrack table is so full that new connections are about to be dropped."""
    return flows.entries >= flows.limit * (RECOVERED_RATIO if before else FULL_RATIO)


class NetworkProblemDetector:
    """Checks every `check` seconds; `sample_packets` returns packets that no firewall may drop."""

    def __init__(
        self,
        reporter: Reporter,
        node_name: str,
        rules: ServiceRules,
        foreign: ForeignRules,
        *,
        sample_packets: Callable[[], Awaitable[Sequence[SamplePacket]]],
        check: float = 30.0,
    ) -> None:
        self._reporter = reporter
        self._node_name = node_name
        self._rules = rules
        self._foreign = foreign
        self._sample_packets = sample_packets
        self._check = check
        self._full = False
        self._said: frozenset[str] = frozenset()

    async def run(self) -> None:
        """Check until cancelled."""
        try:
            while True:
                await self.look()
                await asyncio.sleep(self._check)
        finally:
            self._foreign.close()

    async def look(self) -> None:
        """Check once."""
        for part in (self._look_at_flows, self._look_at_others):
            try:
                await part()
            except NetworkError as error:
                log.debug("%s", error)

    async def _look_at_flows(self) -> None:
        flows = await self._rules.conntrack_usage()
        full = is_conntrack_full(flows, before=self._full)
        if full and not self._full:
            self._say(
                CONNTRACK_FULL,
                f"the conntrack table has {flows.entries} of {flows.limit} entries; when it is full, new connections are"
                " dropped: raise the sysctl net.netfilter.nf_conntrack_max",
            )
        self._full = full

    async def _look_at_others(self) -> None:
        chains = await self._foreign.chains()
        found = (
            frozenset(map(str, find_blocking_chains(chains, await self._sample_packets())))
            if chains
            else frozenset()
        )
        for problem in sorted(found - self._said):
            self._say(FOREIGN_RULES_DROP, problem)
        for over in sorted(self._said - found):
            log.info("resolved: %s", over)
        self._said = found

    def _say(self, reason: str, message: str) -> None:
        log.warning("%s", message)
        name = self._node_name
        event = NodeEvent("v1/nodes", Key("", name), name, "Warning", reason, message)
        self._reporter.event(event)
