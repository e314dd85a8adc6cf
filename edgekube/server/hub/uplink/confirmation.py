"""Helpers for the components that write the reports of nodes to the API.

They confirm each written report to its node, and limit the number of pending reports per node.
"""

from collections import Counter
from collections.abc import Callable, Iterable

from edgekube.server.hub.sessions.registry import ReportId

MAX_REPORT_IDS = 256
"""The number of reports about one object that can wait for their confirmation."""


def add_report_id(report_ids: list[ReportId], report_id: ReportId) -> None:
    """Add a report to those that the next write of an object confirms, unless there are too many.

    A node can keep a write pending forever, for example by sending DISCONNECT after each report. A report
    that is not added stays unconfirmed, so the node sends it again.
    """
    if len(report_ids) < MAX_REPORT_IDS:
        report_ids.append(report_id)


MarkWritten = Callable[[str, Iterable[ReportId]], None]
"""Confirms to a node that its reports were processed. It takes the node name and the IDs of the reports."""


class PendingLimit:
    """Limits how many of each node's reports or requests may be pending at once.

    One busy node therefore cannot crowd out the others.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._by_node: Counter[str] = Counter()

    def take(self, node: str) -> bool:
        """Count one more of a node's reports or requests as pending.

        Return False if the node has reached its limit. The caller then drops the message, and the node sends
        it again later.
        """
        if self._by_node[node] >= self._limit:
            return False
        self._by_node[node] += 1
        return True

    def free(self, node: str) -> None:
        """Record that one of a node's reports or requests is no longer pending."""
        self._by_node[node] -= 1
        if not self._by_node[node]:
            del self._by_node[node]
