"""Detect network problems that need an administrator, and report each once as a Node event.

The detected problems are a full conntrack table and firewall rules of other programs that drop pod traffic.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence

from edgekube.api.resource import Key
from edgekube.lib.problems import EXPECTED
from edgekube.network.base import ConntrackUsage, NetworkError, ServiceRules
from edgekube.network.foreign_rules import ForeignRules
from edgekube.node_state.reporter import NodeEvent, Reporter
from edgekube.proxy.routing.blocking_chains import SamplePacket, find_blocking_chains

log = logging.getLogger(__name__)

FULL_RATIO = 0.95
"""The conntrack table is reported as full at or above this usage."""
RECOVERED_RATIO = 0.85
"""A full conntrack table counts as recovered below this usage."""
CONNTRACK_FULL = "ConnectionTableFull"
"""The event reason for a nearly full conntrack table."""
FOREIGN_RULES_DROP = "ForeignRulesDropPodTraffic"
"""The event reason for firewall rules of another program that drop pod traffic."""


def is_conntrack_full(flows: ConntrackUsage, *, was_full: bool) -> bool:
    """Return whether the conntrack table is so full that connections will soon be dropped.

    `was_full` is the previous result. If it is true, a lower threshold applies, so that the result does not
    flap.
    """
    return flows.entries >= flows.limit * (RECOVERED_RATIO if was_full else FULL_RATIO)


class NetworkProblemDetector:
    """A periodic check of the conntrack table and of other programs' firewall rules."""

    def __init__(
        self,
        reporter: Reporter,
        node_name: str,
        rules: ServiceRules,
        foreign: ForeignRules,
        *,
        sample_packets: Callable[[], Awaitable[Sequence[SamplePacket]]],
        check_seconds: float = 30.0,
    ) -> None:
        """Create the detector.

        Args:
            reporter: Sends the events.
            node_name: The name of this node.
            rules: Provides the usage of the conntrack table.
            foreign: Reads the nftables chains of other programs.
            sample_packets: Returns packets that no firewall should drop.
            check_seconds: The time between two checks.
        """
        self._reporter = reporter
        self._node_name = node_name
        self._rules = rules
        self._foreign = foreign
        self._sample_packets = sample_packets
        self._check_seconds = check_seconds
        self._full = False
        self._reported: frozenset[str] = frozenset()

    async def run(self) -> None:
        """Check the conntrack table and other programs' firewall rules periodically until canceled."""
        try:
            while True:
                await self.check_once()
                await asyncio.sleep(self._check_seconds)
        finally:
            self._foreign.close()

    async def check_once(self) -> None:
        """Check the conntrack table and other programs' firewall rules, and report new problems."""
        for part in (self._check_conntrack, self._check_foreign_rules):
            try:
                await part()
            except NetworkError as error:
                log.debug("%s", error)

    async def _check_conntrack(self) -> None:
        flows = await self._rules.conntrack_usage()
        full = is_conntrack_full(flows, was_full=self._full)
        if full and not self._full:
            self._report(
                CONNTRACK_FULL,
                (
                    f"the conntrack table has {flows.entries} of {flows.limit} entries. When it is "
                    "full, new connections are dropped: raise the sysctl "
                    "net.netfilter.nf_conntrack_max"
                ),
            )
        self._full = full

    async def _check_foreign_rules(self) -> None:
        chains = await self._foreign.chains()
        found = (
            frozenset(map(str, find_blocking_chains(chains, await self._sample_packets())))
            if chains
            else frozenset()
        )
        for problem in sorted(found - self._reported):
            self._report(FOREIGN_RULES_DROP, problem)
        for resolved in sorted(self._reported - found):
            log.info("resolved: %s", resolved)
        self._reported = found

    def _report(self, reason: str, message: str) -> None:
        log.warning("%s", message, extra=EXPECTED)
        name = self._node_name
        event = NodeEvent("v1/nodes", Key("", name), name, "Warning", reason, message)
        self._reporter.event(event)
