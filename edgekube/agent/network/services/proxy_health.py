"""The kube-proxy health endpoint (port 10256), which load balancers use to select nodes.

`/livez` returns 503 while the proxy's packet rules are out of date. `/healthz` also returns 503 when the node
is about to be deleted (KEP-3836).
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
"""The pages that kube-proxy serves on its loopback status port.

Other programs read them to detect how Services are implemented.
"""
STALE_SECONDS = 60.0
"""The rules count as stale if a change is pending for this long. kube-proxy uses twice its sync period."""
NEVER = "0001-01-01T00:00:00Z"


def is_node_eligible(node: core_v1.Node | None) -> bool:
    """Return whether a node may receive traffic, meaning that it exists and is not being deleted."""
    if node is None or node.metadata.deletion_timestamp:
        return False
    return all(taint.key != TO_BE_DELETED for taint in node.spec.taints)


class ProxyHealth:
    """The health of the service proxy, which depends on whether its packet rules are up to date."""

    def __init__(
        self, node: Callable[[], core_v1.Node | None], families: Sequence[str], *, clock: Clock = time.time
    ) -> None:
        self._node = node
        self._families = families
        self._clock = clock
        self._updated = self._pending_since = 0.0

    def changed(self) -> None:
        """Record that an update of the service proxy's packet rules is pending."""
        self._pending_since = self._pending_since or self._clock()

    def written(self) -> None:
        """Record that the service proxy's packet rules are up to date."""
        self._updated = self._clock()
        self._pending_since = 0.0

    def page(self, path: str) -> tuple[int, dict[str, Any] | None]:
        """Return the HTTP status code and body for a URL path of the service proxy's health endpoint.

        The body is None for an unknown path.
        """
        if path not in {"/healthz", "/livez"}:
            return 404, None
        now = self._clock()
        healthy = not self._pending_since or now - self._pending_since < STALE_SECONDS
        is_ok = healthy
        extra = {}
        if path == "/healthz":
            is_eligible = is_node_eligible(self._node())
            is_ok = healthy and is_eligible
            extra = {"nodeEligible": is_eligible}
        updated = _format_time(self._updated)
        families = {name: {"lastUpdated": updated, "healthy": healthy} for name in self._families}
        return 200 if is_ok else 503, {
            "lastUpdated": _format_time(now) if is_ok else updated,
            "currentTime": _format_time(now),
            **extra,
            "healthy": healthy,
            "status": families if self._updated else {},
        }


def _format_time(moment: float) -> str:
    return format_micro_time(moment).replace(".000000", "") or NEVER
