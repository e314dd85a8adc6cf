"""Writes the events that nodes report as core/v1 Events.

A repeated event increases the count of the existing Event.
"""

import time
from collections import OrderedDict
from dataclasses import dataclass, field

from edgekube.api.errors import AlreadyExists, Forbidden, NotFound, is_namespace_terminating
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.scheme import Scheme
from edgekube.client.control.reconcile import Controller
from edgekube.lib.rate_limit import FloodGate, SourceBuckets, SourceRateLimit, TokenBucket
from edgekube.protocol.events import event_key, event_of
from edgekube.protocol.wire import EventReport
from edgekube.server.hub.node_clients import PERMANENT_ERRORS, NodeClients, RejectionLog
from edgekube.server.hub.sessions.registry import ReportId
from edgekube.server.hub.uplink.confirmation import MarkWritten, PendingLimit, add_report_id

MAX_PENDING_PER_NODE = 500
"""The maximum number of unwritten events of one node.

Further events are dropped, and the node repeats them later.
"""
MAX_REMEMBERED_EVENTS = 1024
"""The number of recently created Events that are remembered, so that a repeat can be patched directly."""
ROUTINE_REASONS = frozenset({"Pulling", "Pulled", "Created", "Started", "Killing"})
"""The reasons of events that only repeat what the pod status shows.

In a large rollout, most of them are dropped, because they would displace all other Events.
"""
MAX_ATTEMPTS = 5
"""The number of attempts to write an event that the API server rejects as Forbidden.

The first events of a static pod arrive before its mirror pod exists.
"""
RETRY_SECONDS = 2.0
"""The delay between those attempts."""


@dataclass(slots=True)
class _PendingReport:
    node: str
    report: EventReport
    report_ids: list[ReportId] = field(default_factory=list)
    attempts: int = 0


class RoutineEventLimit:
    """Limits the rate at which routine pod events, such as Pulled and Started, are written.

    If a node sends unusually many events, a separate limit applies to its excess events. A few busy nodes
    therefore cannot use up the limit that the other nodes share.
    """

    def __init__(self) -> None:
        self._shares = SourceBuckets(TokenBucket(0.05, 100))
        self._normal_limit = FloodGate(30, 1000)
        self._busy_limit = SourceRateLimit(
            each=TokenBucket(10, MAX_PENDING_PER_NODE), total=FloodGate(30, 1000)
        )

    def take(self, node: str, now: float) -> bool:
        """Count a node's routine pod event, and return True if the rate limit allows writing it."""
        return (
            self._normal_limit.take(now) if self._shares.take(node, now) else self._busy_limit.take(node, now)
        )


class EventReportWriter:
    """Writes reported events to the API. If a node reports an event repeatedly, the newest report wins.

    Each key in the work queue is the name of a node and the key of an Event. The node is part of it, because
    a node can choose a report that has the same Event name as the report of another node.
    """

    def __init__(self, clients: NodeClients, mark_written: MarkWritten) -> None:
        self._clients = clients
        self._mark_written = mark_written
        self._rejections = RejectionLog()
        self._scheme = Scheme()
        self._pending: dict[tuple[str, Key], _PendingReport] = {}
        self._pending_limit = PendingLimit(MAX_PENDING_PER_NODE)
        self._routine = RoutineEventLimit()
        self._created: OrderedDict[Key, None] = OrderedDict()
        self.controller: Controller[tuple[str, Key]] = Controller(
            "hub-events", self, workers=8, namespace_of=lambda key: key[1].namespace
        )

    def enqueue(self, node: str, report_id: ReportId, report: EventReport) -> None:
        """Queue a node's event for writing to the API, or drop it if the node sends too many events.

        Args:
            node: The name of the node that sent the event.
            report_id: The ID of the report, which is confirmed to the node after the write.
            report: The event.
        """
        is_routine = report.type == "Normal" and report.reason in ROUTINE_REASONS
        if is_routine and not self._routine.take(node, time.monotonic()):
            self._mark_written(node, (report_id,))
            return
        key = (node, event_key(node, report))
        pending = self._pending.get(key)
        if pending is None:
            if not self._pending_limit.take(node):
                return
            pending = self._pending[key] = _PendingReport(node, report)
        pending.report = report
        add_report_id(pending.report_ids, report_id)
        self.controller.queue.add(key)

    async def reconcile(self, key: tuple[str, Key]) -> float | None:
        """Write one pending Event to the API, and confirm its reports to the node.

        The reports are also confirmed if the API server rejects the Event permanently.
        """
        pending = self._pending.pop(key, None)
        if pending is None:
            return None
        _, event = key
        try:
            await self._write(event, pending)
        except (NotFound, *PERMANENT_ERRORS) as error:
            self._created.pop(event, None)
            pending.attempts += 1
            may_succeed = isinstance(error, Forbidden) and not is_namespace_terminating(error)
            if may_succeed and pending.attempts < MAX_ATTEMPTS:
                self._requeue(key, pending)
                return RETRY_SECONDS
            # The event Killing often arrives after its pod was deleted, which is not a fault.
            if not (may_succeed and pending.report.reason == "Killing"):
                self._rejections.add(pending.node, error)
        except BaseException:
            self._requeue(key, pending)
            raise
        self._pending_limit.free(pending.node)
        self._mark_written(pending.node, pending.report_ids)
        return None

    def _requeue(self, key: tuple[str, Key], pending: _PendingReport) -> None:
        """Queue an Event for another write attempt, unless a newer version of it has arrived."""
        if self._pending.setdefault(key, pending) is not pending:
            self._pending_limit.free(pending.node)

    async def _write(self, key: Key, pending: _PendingReport) -> None:
        report = pending.report
        client = self._clients(pending.node)
        patch = {"count": report.count, "lastTimestamp": report.last}
        if key in self._created:
            try:
                await client.patch(core.EVENTS, key, patch)
            except NotFound:
                del self._created[key]
            else:
                return
        try:
            event = event_of(pending.node, report, scheme=self._scheme)
            await client.post(core.EVENTS, Key(key.namespace, ""), "", event)
        except AlreadyExists:
            await client.patch(core.EVENTS, key, patch)
        self._created[key] = None
        while len(self._created) > MAX_REMEMBERED_EVENTS:
            self._created.popitem(last=False)
