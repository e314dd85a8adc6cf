"""Detect a nearly full conntrack table, and report it once as a Node event."""

import asyncio
import logging

from edgekube.agent.state.reporter import Reporter, node_warning
from edgekube.host.network.base import ConntrackUsage, NetworkError, ServiceRules
from edgekube.lib.problems import EXPECTED

log = logging.getLogger(__name__)

FULL_RATIO = 0.95
"""The conntrack table is reported as full at or above this usage."""
RECOVERED_RATIO = 0.85
"""A full conntrack table counts as recovered below this usage."""
CONNTRACK_FULL = "ConnectionTableFull"
"""The event reason for a nearly full conntrack table."""


def is_conntrack_full(flows: ConntrackUsage, *, was_full: bool) -> bool:
    """Return whether the conntrack table is so full that connections will soon be dropped.

    `was_full` is the previous result. If it is true, a lower threshold applies, so that the result does not
    flap.
    """
    return flows.entries >= flows.limit * (RECOVERED_RATIO if was_full else FULL_RATIO)


class NetworkProblemDetector:
    """A periodic check of the conntrack table."""

    def __init__(
        self,
        reporter: Reporter,
        node_name: str,
        rules: ServiceRules,
        *,
        check_seconds: float = 30.0,
    ) -> None:
        """Create the detector.

        Args:
            reporter: Sends the events.
            node_name: The name of this node.
            rules: Provides the usage of the conntrack table.
            check_seconds: The time between two checks.
        """
        self._reporter = reporter
        self._node_name = node_name
        self._rules = rules
        self._check_seconds = check_seconds
        self._full = False

    async def run(self) -> None:
        """Check the conntrack table periodically until canceled."""
        while True:
            await self.check_once()
            await asyncio.sleep(self._check_seconds)

    async def check_once(self) -> None:
        """Check the conntrack table, and report it if it has become full."""
        try:
            flows = await self._rules.conntrack_usage()
        except NetworkError as error:
            log.debug("%s", error)
            return
        full = is_conntrack_full(flows, was_full=self._full)
        if full and not self._full:
            message = (
                f"the conntrack table has {flows.entries} of {flows.limit} entries. When it is "
                "full, new connections are dropped: raise the sysctl "
                "net.netfilter.nf_conntrack_max"
            )
            log.warning("%s", message, extra=EXPECTED)
            self._reporter.event(node_warning(self._node_name, CONNTRACK_FULL, message=message))
        self._full = full
