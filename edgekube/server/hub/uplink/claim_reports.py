"""Writes the result of a volume expansion on a node to the status of the PersistentVolumeClaim."""

import contextlib
from dataclasses import dataclass, field

from msgspec.structs import replace

from edgekube.api.errors import NotFound
from edgekube.api.helpers import persistent_volumes as rules
from edgekube.api.helpers.conditions import find_condition
from edgekube.api.helpers.persistent_volumes import Claim, Volume
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.client.control.informer import Informers
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.lib.clock import Clock, format_time
from edgekube.protocol.wire import MAX_MESSAGE_LENGTH, ClaimExpansion
from edgekube.server.hub.node_clients import PERMANENT_ERRORS, NodeClients, RejectionLog
from edgekube.server.hub.sessions.registry import ReportId
from edgekube.server.hub.uplink.confirmation import MarkWritten, PendingLimit, add_report_id

MAX_PENDING_PER_NODE = 500
"""The maximum number of claims with unwritten reports of one node. The node repeats further reports later."""
NODE_ERROR = "NodeResizeError"


def plan_claim(claim: Claim, volume: Volume, *, report: ClaimExpansion, now: str) -> Claim:
    """Return a claim with the status that results from a node's attempt to expand its volume.

    The claim is unchanged if the report is about an earlier size, or if the expansion is already complete.

    Args:
        claim: The PersistentVolumeClaim.
        volume: The PersistentVolume that the claim is bound to.
        report: The node's report.
        now: The current time in RFC 3339 format.
    """
    status = claim.status
    if (
        status is None
        or report.size_bytes != rules.capacity_bytes(volume)
        or not rules.is_expansion_unfinished(claim, report.size_bytes)
    ):
        return claim
    if not report.error:
        return rules.with_capacity(claim, volume.spec.capacity["storage"])
    earlier = find_condition(status.conditions, NODE_ERROR)
    condition = core_v1.PersistentVolumeClaimCondition(
        type=NODE_ERROR,
        status="True",
        message=report.error[:MAX_MESSAGE_LENGTH],
        last_transition_time=earlier.last_transition_time if earlier else now,
    )
    states = status.allocated_resource_statuses
    # An older external-resizer sets no state, and would never clear this one.
    if report.is_infeasible and rules.resize_state(claim) in rules.NODE_RESIZE_STATES:
        states = {**states, "storage": "NodeResizeInfeasible"}
    conditions = (*(each for each in status.conditions if each.type != NODE_ERROR), condition)
    return replace(claim, status=replace(status, conditions=conditions, allocated_resource_statuses=states))


@dataclass(slots=True)
class _PendingReport:
    body: ClaimExpansion
    report_ids: list[ReportId] = field(default_factory=list)


class ClaimReportWriter:
    """Updates the status of claims, with the permissions of the node that sent the report.

    Each key in the work queue is the name of a node and the UID of a claim.
    """

    def __init__(
        self, clients: NodeClients, informers: Informers, *, mark_written: MarkWritten, clock: Clock
    ) -> None:
        self._clients = clients
        self._mark_written = mark_written
        self._clock = clock
        self._claims = informers.of(core.PERSISTENT_VOLUME_CLAIMS)
        self._volumes = informers.of(core.PERSISTENT_VOLUMES)
        self._rejections = RejectionLog()
        self._pending: dict[tuple[str, str], _PendingReport] = {}
        self._pending_limit = PendingLimit(MAX_PENDING_PER_NODE)
        self.controller: Controller[tuple[str, str]] = Controller(
            "hub-claims", self, namespace_of=self._namespace_of
        )
        self.controller.wait_for(self._claims)
        self.controller.wait_for(self._volumes)

    def enqueue(self, node: str, report_id: ReportId, body: ClaimExpansion) -> None:
        """Queue a node's report, which replaces its earlier report about the same claim."""
        key = (node, body.uid)
        if key not in self._pending and not self._pending_limit.take(node):
            return
        pending = self._pending.setdefault(key, _PendingReport(body))
        pending.body = body
        add_report_id(pending.report_ids, report_id)
        self.controller.queue.add(key)

    async def reconcile(self, key: tuple[str, str]) -> float | None:
        """Write a node's newest report about one claim, and confirm the write to the node."""
        pending = self._pending.get(key)
        if pending is None:
            return None
        node, _ = key
        body = pending.body
        try:
            with contextlib.suppress(NotFound):
                await self._write(node, body)
        except PERMANENT_ERRORS as error:
            self._rejections.add(node, error)
        # A different report that arrived during the write has queued the key again.
        if pending.body == body:
            self._pending_limit.free(node)
            self._mark_written(node, self._pending.pop(key).report_ids)
        return None

    def _namespace_of(self, key: tuple[str, str]) -> str:
        pending = self._pending.get(key)
        return pending.body.namespace if pending else ""

    async def _write(self, node: str, report: ClaimExpansion) -> None:
        claim = self._claims.get(Key(report.namespace, report.name))
        volume = self._volumes.get(Key("", claim.spec.volume_name)) if claim else None
        if claim is None or volume is None or claim.metadata.uid != report.uid:
            return
        updated = plan_claim(claim, volume, report=report, now=format_time(self._clock()))
        if updated != claim:
            await ObjectWriter(self._clients(node), self._claims).update(updated, subresource="status")
