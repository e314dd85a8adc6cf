"""
The health page of kube-proxy (port 10256), by which load balancers decide whether a node gets traffic (KEP-3836).

`/healthz` is 503 while rules are out of date, or the node is about to be deleted; `/livez` only in the first case.
"""

import time
from collections.abc import Callable, Sequence
from typing import Any

from edgekube.api.helpers.taints import TO_BE_DELETED
from edgekube.api.types import core_v1
from edgekube.lib.clock import Clock, format_micro_time

PORT = 10256
STATUS_PORT = 10249
STATUS_PAGES = {"/proxyMode": "nftables", "/healthz": "ok"}
"""What kube-proxy answers there, on loopback only: programs ask it how Services are implemented."""
STALE_SECONDS = 60.0
"""Seconds that changes may wait before the rules count as stale (kube-proxy: twice its sync period)."""
NEVER = "0001-01-01T00:00:00Z"


def is_node_eligible(node: core_v1.Node | None) -> bool:
    """Tell whether a node may get traffic: it exists and is not about to be deleted."""
    if node is None or node.metadata.deletion_timestamp:
        return False
    return all(taint.key != TO_BE_DELETED for taint in node.spec.taints)


class ProxyHealth:
    """Tracks whether the packet rules are up to date, and renders the health page."""

    def __init__(
        self, node: Callable[[], core_v1.Node | None], families: Sequence[str], *, clock: Clock = time.time
    ) -> None:
        self._node = node
        self._families = families
        self._clock = clock
        self._updated = self._waiting = 0.0

    def changed(self) -> None:
        """Record that rules have to be changed."""
        self._waiting = self._waiting or self._clock()

    def written(self) -> None:
        """Record that the rules are up to date."""
        self._updated = self._clock()
        self._waiting = 0.0

    def page(self, path: str) -> tuple[int, dict[str, Any] | None]:
        """Return status code and body; the body is None for an unknown path."""
        if path not in {"/healthz", "/livez"}:
            return 404, None
        now = self._clock()
        healthy = not self._waiting or now - self._waiting < STALE_SECONDS
        fine = healthy
        more = {}
        if path == "/healthz":
            there = is_node_eligible(self._node())
            fine = healthy and there
            more = {"nodeEligible": there}
        updated = _stamp(self._updated)
        families = {name: {"lastUpdated": updated, "healthy": healthy} for name in self._families}
        return 200 if fine else 503, {
            "lastUpdated": _stamp(now) if fine else updated,
            "currentTime": _stamp(now),
            **more,
            "healthy": healthy,
            "status": families if self._updated else {},
        }


def _stamp(moment: float) -> str:
    return format_micro_time(moment).replace(".000000", "") or NEVER
