"""Writes nodes' events as core/v1 Events; repeats increase the count of the existing one."""

import time
from collections import OrderedDict
from dataclasses import dataclass, field
from hashlib import blake2b

from edgekube.api.errors import AlreadyExists, Forbidden, NotFound
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.scheme import Scheme
from edgekube.api.types import core_v1, meta_v1
from edgekube.control.reconcile import Controller
from edgekube.hub.node_clients import REFUSALS, NodeClients, RefusalLog
from edgekube.hub.uplink.acknowledgment import MarkWritten, PendingLimit
from edgekube.lib.rate_limit import FloodGate, SourceBuckets, SourceRateLimit, TokenBucket
from edgekube.transport.wire import EventReport

MAX_PENDING_PER_NODE = 500
"""Unwritten events of one node; more wait for the node to repeat them."""
MEMORY = 1024
ROUTINE_REASONS = frozenset({"Pulling", "Pulled", "Created", "Started", "Killing"})
"""What a pod's status says as well. In a large rollout most are dropped: they would displace all other Events."""
COMPONENT = "kubelet"
ATTEMPTS = 5
ATTEMPT_SECONDS = 2.0
"""How often, and after how long, a forbidden event is tried: a static pod's first ones come before its mirror pod."""


@dataclass(slots=True)
class _PendingReport:
    node: str
    report: EventReport
    seqs: list[int] = field(default_factory=list)
    attempts: int = 0


class RoutineEventLimit:
    """Nodes that say more than their share have a gate of their own, so that a few cannot shut that of the others."""

    def __init__(self) -> None:
        self._shares = SourceBuckets(TokenBucket(0.05, 100))
        self._modest = FloodGate(30, 1000)
        self._busy = SourceRateLimit(each=TokenBucket(10, MAX_PENDING_PER_NODE), total=FloodGate(30, 1000))

    def take(self, node: str, now: float) -> bool:
        """Count an event, and tell whether it is to be written."""
        return self._modest.take(now) if self._shares.take(node, now) else self._busy.take(node, now)


class EventReportWriter:
    """Writes the newest version of each event; keys are those of the Events."""

    def __init__(
        self, clients: NodeClients, mark_written: MarkWritten, *, scheme: Scheme | None = None
    ) -> None:
        self._clients = clients
        self._mark_written = mark_written
        self._refusals = RefusalLog()
        self._scheme = scheme or Scheme()
        self._pending: dict[Key, _PendingReport] = {}
        self._places = PendingLimit(MAX_PENDING_PER_NODE)
        self._routine = RoutineEventLimit()
        self._created: OrderedDict[Key, None] = OrderedDict()
        self.controller: Controller[Key] = Controller("hub-events", self, workers=8)

    def enqueue(self, node: str, seq: int, report: EventReport) -> None:
        """Queue an event."""
        is_routine = report.type == "Normal" and report.reason in ROUTINE_REASONS
        if is_routine and not self._routine.take(node, time.monotonic()):
            self._mark_written(node, (seq,))
            return
        key = event_key(node, report)
        waiting = self._pending.get(key)
        if waiting is None:
            if not self._places.take(node):
                return
            waiting = self._pending[key] = _PendingReport(node, report)
        waiting.report = report
        waiting.seqs.append(seq)
        self.controller.queue.add(key)

    async def reconcile(self, key: Key) -> float | None:
        """Write one event."""
        waiting = self._pending.pop(key, None)
        if waiting is None:
            return None
        try:
            await self._write(key, waiting)
        except (NotFound, *REFUSALS) as error:
            self._created.pop(key, None)
            waiting.attempts += 1
            if isinstance(error, Forbidden) and waiting.attempts < ATTEMPTS:
                self._put_back(key, waiting)
                return ATTEMPT_SECONDS
            self._refusals.add(waiting.node, error)
        except BaseException:
            self._put_back(key, waiting)
            raise
        self._places.free(waiting.node)
        self._mark_written(waiting.node, waiting.seqs)
        return None

    def _put_back(self, key: Key, waiting: _PendingReport) -> None:
        """Keep a report for another attempt, unless a newer one came meanwhile."""
        if self._pending.setdefault(key, waiting) is not waiting:
            self._places.free(waiting.node)

    async def _write(self, key: Key, waiting: _PendingReport) -> None:
        report = waiting.report
        client = self._clients(waiting.node)
        patch = {"count": report.count, "lastTimestamp": report.last}
        if key in self._created:
            try:
                await client.patch(core.EVENTS, key, patch)
            except NotFound:
                del self._created[key]
            else:
                return
        try:
            event = event_of(waiting.node, report, scheme=self._scheme)
            await client.post(core.EVENTS, Key(key.namespace, ""), "", event)
        except AlreadyExists:
            await client.patch(core.EVENTS, key, patch)
        self._created[key] = None
        while len(self._created) > MEMORY:
            self._created.popitem(last=False)


def event_of(node: str, report: EventReport, *, scheme: Scheme) -> core_v1.Event:
    """Return the Event that a node's report stands for."""
    key = event_key(node, report)
    prefix, _, plural = report.path.rpartition("/")
    group, _, version = prefix.rpartition("/")
    resource = scheme.by_path(group, version, plural)
    return core_v1.Event(
        metadata=meta_v1.ObjectMeta(name=key.name, namespace=key.namespace),
        involved_object=core_v1.ObjectReference(
            api_version=prefix,
            kind=resource.kind if resource else plural,
            namespace=report.namespace,
            name=report.name,
            uid=report.uid,
            field_path=report.field_path,
        ),
        type=report.type,
        reason=report.reason,
        message=report.message[:1024],
        count=report.count,
        first_timestamp=report.first,
        last_timestamp=report.last,
        source=core_v1.EventSource(component=COMPONENT, host=node),
        reporting_component=COMPONENT,
        reporting_instance=node,
    )


def event_key(node: str, report: EventReport) -> Key:
    """Return the Event's key: the same for repeats, whoever counts them."""
    parts = (
        node,
        report.path,
        report.uid,
        report.field_path,
        report.type,
        report.reason,
        report.message,
        report.first,
    )
    digest = int.from_bytes(blake2b("\0".join(parts).encode(), digest_size=8).digest())
    # Names sort by time, as those of control.events do: kubectl shows events of one second in that order.
    number = report.first_microseconds << 12 | digest & 0xFFF if report.first_microseconds else digest
    return Key(report.namespace or "default", f"{report.name}.{number:x}")
