"""Writes the Node status that agents report, and updates the conditions of offline nodes."""

import asyncio
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from edgekube.api.edge.node_conditions import (
    AGENT_PROBLEM_PREFIX,
    AGENT_STOPPED,
    CONNECTION_FLAPPING,
    KUBELET_STOPPED,
    SHUTTING_DOWN,
    STOPPED_POSTING,
)
from edgekube.api.helpers.conditions import has_condition
from edgekube.api.helpers.external_cloud import PROVIDED_IP_ANNOTATION, is_uninitialized
from edgekube.api.helpers.node_labels import AGENT_LABELS, HOSTNAME, ZONE_LABELS
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.api.validation.common.resources import is_extended
from edgekube.client.control.informer import Informers
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.client.typed import Client
from edgekube.lib.clock import Clock, format_time
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.server.hub.downlink.node_view import to_json_tree
from edgekube.server.hub.node_clients import PERMANENT_ERRORS, NodeClients, RejectionLog
from edgekube.server.hub.sessions.flap_damping import HOLD_SECONDS
from edgekube.server.hub.sessions.registry import NodeConnectivity, NodeSessions, ReportId
from edgekube.server.hub.uplink.confirmation import MarkWritten, add_report_id

RECONNECT_GRACE_SECONDS = 1.0
"""The time that a node has to reconnect before it is marked as unreachable."""
MAX_TAINTS = 32
COMPARE_SECONDS = 300.0
"""The minimum time until a Node is compared with its last report again.

This repairs outside changes, because agents rarely repeat an unchanged report.
"""
NODE_CONDITIONS = ("Ready", "MemoryPressure", "DiskPressure", "PIDPressure")
UNKNOWN = ("Unknown", "NodeStatusUnknown", STOPPED_POSTING)
STOPPED = ("False", KUBELET_STOPPED, AGENT_STOPPED)
SHUT_DOWN = ("False", KUBELET_STOPPED, "the node was shut down")
FLAPPING = (
    "Unknown",
    CONNECTION_FLAPPING,
    (
        "the node's connection is unstable; the node becomes Ready after it stays connected for "
        f"{HOLD_SECONDS:.0f}s"
    ),
)


@dataclass(slots=True)
class _PendingReport:
    raw: bytes
    epoch: str = ""
    received_at: float = 0.0
    report_ids: list[ReportId] = field(default_factory=list)

    @property
    def node(self) -> core_v1.Node:
        """The Node object that the agent reported, decoded from JSON.

        The result is not cached. The report is kept for as long as the node exists, and the decoded form
        needs three times as much memory.
        """
        return decode_json(self.raw, core_v1.Node)


class NodeReportWriter:
    """Updates Node objects from the reports and the connectivity of their agents.

    It never creates a Node, because only joining the cluster does that. The keys of the work queue are node
    names.
    """

    def __init__(
        self,
        client: Client,
        informers: Informers,
        sessions: NodeSessions,
        mark_written: MarkWritten,
        *,
        clients: NodeClients,
        clock: Clock = time.time,
    ) -> None:
        self._clients = clients
        self._rejections = RejectionLog()
        self._sessions = sessions
        self._mark_written = mark_written
        self._clock = clock
        self._nodes = informers.of(core.NODES)
        self._writer = ObjectWriter(client, self._nodes)
        self._pending: dict[str, _PendingReport] = {}
        self.controller: Controller[str] = Controller("hub-nodes", self, workers=16)
        self.controller.watch(
            self._nodes,
            lambda node: [node.metadata.name] if self._needs_report(node) else (),
        )

    def enqueue(self, name: str, report_id: ReportId, raw: bytes) -> None:
        """Queue a node's status report for writing. A malformed report is logged and dropped.

        Args:
            name: The name of the node that sent the report.
            report_id: The ID of the report, which is confirmed to the node after the write.
            raw: The reported Node object as JSON.
        """
        try:
            decode_json(raw, core_v1.Node)
        except MalformedData as error:
            self._rejections.add(name, error)
            self._mark_written(name, (report_id,))
            return
        pending = self._pending.setdefault(name, _PendingReport(raw))
        pending.raw = raw
        pending.received_at = asyncio.get_running_loop().time()
        pending.epoch = report_id.epoch
        add_report_id(pending.report_ids, report_id)
        self.controller.queue.add(name)

    def trigger(self, name: str, *, after: float = 0.0) -> None:
        """Reconcile a node whose connectivity has changed, with a delay of `after` seconds."""
        if after:
            self.controller.queue.add_after(name, after)
        else:
            self.controller.queue.add(name)

    def _needs_report(self, node: core_v1.Node) -> bool:
        """Return True if the status that the agent last reported must be written to the Node again.

        This is the case if the Ready condition of a connected node is Unknown, or if the node's extended
        resources have changed.
        """
        lost = has_condition(node.status.conditions, "Ready", status="Unknown")
        return has_unallocated_extended_resources(node.status) or (
            lost and self._sessions.is_connected(node.metadata.name)
        )

    async def reconcile(self, name: str) -> float | None:
        """Write a connected node's last reported status, or update an offline node's conditions."""
        session = self._sessions.get(name)
        report = self._pending.get(name)
        node = self._nodes.get(Key("", name))
        if session is None:
            return None
        epoch = session.receiver.epoch
        if report is not None and report.received_at <= session.board_changed_at and report.epoch != epoch:
            # The report may describe the Node's previous board. The current agent sends its own.
            del self._pending[name]
            report = None
        now = asyncio.get_running_loop().time()
        if session.connectivity is not NodeConnectivity.CONNECTED:
            session.flaps.lost(epoch, now)
            if node is not None and not session.flaps.is_damped(now):
                await self._mark_disconnected(node, _offline_ready_state(session.connectivity, report))
            return HOLD_SECONDS if session.flaps.is_damped(now) else None
        if node is not None and (hold := session.flaps.hold(epoch, now)):
            await self._mark_disconnected(node, FLAPPING)
            return max(hold, 1.0)
        if report is None:
            return None
        report_ids = tuple(report.report_ids)
        if node is not None:
            await self._write(node, report.node)
        self._mark_written(name, report_ids)
        del report.report_ids[: len(report_ids)]
        # The jitter keeps nodes that connected at the same time from being compared at the same time.
        return COMPARE_SECONDS * (1 + hash(name) % 100 / 100)

    async def _write(self, node: core_v1.Node, report: core_v1.Node) -> None:
        key = Key("", node.metadata.name)
        writer = ObjectWriter(self._clients(key.name), self._nodes)
        # The annotation precedes the taints, because a cloud controller reads it when its taint appears.
        node = await self._patch_metadata(writer, node, patch=_provided_ip_patch(node, report))
        # The number of taints is limited, because a node whose labels are rejected can send any number of
        # "first" reports.
        has_room = len(node.spec.taints) < MAX_TAINTS
        if report.spec.taints and has_room and AGENT_LABELS not in node.metadata.annotations:
            node = await self._register_taints(node, report.spec.taints[:MAX_TAINTS])
        node = await self._patch_metadata(writer, node, patch=metadata_patch(node.metadata, report.metadata))
        now = format_time(self._clock())
        try:
            status = node_status_patch(to_json_tree(node.status), _reported_status(node, report), now)
            await _patch_status(writer, node, status)
        except PERMANENT_ERRORS as error:
            self._rejections.add(key.name, error)

    async def _patch_metadata(
        self, writer: ObjectWriter[core_v1.Node], node: core_v1.Node, *, patch: Mapping[str, Any]
    ) -> core_v1.Node:
        if not patch:
            return node
        key = Key("", node.metadata.name)
        try:
            return await writer.patch(key, {"metadata": {"uid": node.metadata.uid, **patch}})
        except PERMANENT_ERRORS as error:
            self._rejections.add(key.name, error)
            return node

    async def _register_taints(self, node: core_v1.Node, taints: Iterable[core_v1.Taint]) -> core_v1.Node:
        """Add the taints from a node's first status report to its Node, before the Node is Ready.

        This matches the kubelet, which can register its Node with taints.
        """
        merged = {(taint.key, taint.effect): taint for taint in (*taints, *node.spec.taints)}
        patch = {
            "metadata": {"resourceVersion": node.metadata.resource_version},
            "spec": {"taints": to_json_tree(tuple(merged.values()))},
        }
        try:
            return await self._writer.patch(Key("", node.metadata.name), patch)
        except PERMANENT_ERRORS as error:
            self._rejections.add(node.metadata.name, error)
            return node

    async def _mark_disconnected(self, node: core_v1.Node, ready_state: tuple[str, str, str]) -> None:
        conditions = disconnected_conditions(
            to_json_tree(node.status.conditions), ready_state, format_time(self._clock())
        )
        if conditions is not None:
            await _patch_status(self._writer, node, {"conditions": conditions})


def _offline_ready_state(
    connectivity: NodeConnectivity, report: _PendingReport | None
) -> tuple[str, str, str]:
    """Return the status, reason and message for the Ready condition of an offline node.

    The result also depends on the last status that the node reported. A machine that shuts down may lose its
    network before its agent can send the DISCONNECT message.
    """
    if report is not None and any(SHUTTING_DOWN in each.message for each in report.node.status.conditions):
        return SHUT_DOWN
    return UNKNOWN if connectivity is NodeConnectivity.LOST else STOPPED


async def _patch_status(
    writer: ObjectWriter[core_v1.Node], node: core_v1.Node, status: Mapping[str, Any]
) -> None:
    if status:
        meta = {"uid": node.metadata.uid, "resourceVersion": node.metadata.resource_version}
        await writer.patch(
            Key("", node.metadata.name), {"metadata": meta, "status": status}, subresource="status"
        )


def metadata_patch(current: meta_v1.ObjectMeta, report: meta_v1.ObjectMeta) -> dict[str, Any]:
    """Build the merge patch that applies the labels and annotations that an agent reported.

    Labels and annotations that other clients have set are left unchanged.
    """
    owned = set(filter(None, current.annotations.get(AGENT_LABELS, "").split(",")))
    labels: dict[str, str | None] = {
        name: value for name, value in report.labels.items() if current.labels.get(name) != value
    }
    labels.update({name: None for name in owned - set(report.labels) if name in current.labels})
    if HOSTNAME not in report.labels:
        labels.pop(HOSTNAME, None)
    for name in ZONE_LABELS:
        labels.pop(name, None)
    names = ",".join(sorted(set(report.labels) | (owned & {HOSTNAME})))
    desired = {**report.annotations, AGENT_LABELS: names}
    annotations = {name: v for name, v in desired.items() if current.annotations.get(name) != v}
    return {k: v for k, v in (("labels", labels), ("annotations", annotations)) if v}


def _provided_ip_patch(node: core_v1.Node, report: core_v1.Node) -> dict[str, Any]:
    """Build the metadata patch that passes an agent's addresses to a vendor's cloud controller.

    Every report of an agent with `--cloud-provider=external` contains the taint. An existing annotation is
    updated even without that flag, because an outdated value would block the controller.
    """
    current = node.metadata.annotations.get(PROVIDED_IP_ANNOTATION)
    if current is None and not is_uninitialized(report):
        return {}
    desired = ",".join(each.address for each in report.status.addresses if each.type == "InternalIP")
    return {} if desired == current else {"annotations": {PROVIDED_IP_ANNOTATION: desired}}


def _reported_status(node: core_v1.Node, report: core_v1.Node) -> dict[str, Any]:
    """Return the Node status that the agent reported, as a JSON tree.

    If the node is a cloud machine, the ExternalIP addresses that the cloud provider set are kept. With a
    vendor's cloud controller, the admission plugin CloudNodeFields keeps all addresses.
    """
    status: dict[str, Any] = to_json_tree(report.status)
    if node.spec.provider_id:
        reported_addresses = [each for each in report.status.addresses if each.type != "ExternalIP"]
        status["addresses"] = to_json_tree(
            [*reported_addresses, *(each for each in node.status.addresses if each.type == "ExternalIP")]
        )
    return status


def node_status_patch(current: Mapping[str, Any], report: Mapping[str, Any], now: str) -> dict[str, Any]:
    """Build the merge patch for a Node's status, keeping conditions and fields that others set.

    Args:
        current: The stored status as a JSON tree.
        report: The status that the agent reported, as a JSON tree.
        now: The current time in RFC 3339 format, for conditions that change.

    Returns:
        The fields that differ. The patch is empty if nothing has changed.
    """
    desired = {"volumesInUse": None, "declaredFeatures": None, **report, **_resource_amounts(current, report)}
    current_conditions = {c["type"]: c for c in current.get("conditions", ())}
    reported_conditions = [
        _with_transition_time(c, current_conditions.get(c["type"]), now) for c in report.get("conditions", ())
    ]
    types = {c["type"] for c in reported_conditions}
    desired["conditions"] = [
        *reported_conditions,
        *(
            c
            for t, c in current_conditions.items()
            if t not in types and not t.startswith(AGENT_PROBLEM_PREFIX)
        ),
    ]
    patch: dict[str, Any] = {}
    for name, value in desired.items():
        if current.get(name) == value:
            continue
        old = current.get(name)
        if isinstance(value, dict) and isinstance(old, dict):
            # A merge patch keeps omitted keys, so removed keys must be set to null.
            value = {**{key: None for key in old if key not in value}, **value}  # noqa: PLW2901
        patch[name] = value
    if not patch.get("conditions", True):
        del patch["conditions"]
    return patch


def has_unallocated_extended_resources(status: core_v1.NodeStatus | None) -> bool:
    """Return True if a node's extended resources differ between capacity and allocatable.

    This happens after an administrator adds an extended resource to the capacity or removes one.
    """
    return status is not None and _extended_resources(status.capacity) != _extended_resources(
        status.allocatable
    )


def _extended_resources(amounts: Mapping[str, Any] | None) -> dict[str, Any]:
    return {name: amount for name, amount in (amounts or {}).items() if is_extended(name)}


def _resource_amounts(current: Mapping[str, Any], report: Mapping[str, Any]) -> dict[str, Any]:
    """Return a Node's capacity and allocatable: the reported values plus its extended resources.

    An administrator adds an extended resource only to the capacity, and this function copies it to
    allocatable (Kubernetes documentation, "Advertise Extended Resources for a Node").
    """
    extended = _extended_resources(current.get("capacity"))
    return {part: {**extended, **report[part]} for part in ("capacity", "allocatable") if part in report}


def _with_transition_time(
    report: Mapping[str, Any], known: Mapping[str, Any] | None, now: str
) -> dict[str, Any]:
    """Return a Node condition that the agent reported, with a correct `lastTransitionTime`.

    During an outage, the server sets the stored condition to Unknown, but the agent records no transition.
    If the reported status differs from the stored status and its transition time is not newer, the
    transition time is therefore set to `now`.
    """
    if known is None or known.get("status") == report["status"]:
        return dict(report)
    if report.get("lastTransitionTime", "") > known.get("lastTransitionTime", ""):
        return dict(report)
    return {**report, "lastTransitionTime": now}


def disconnected_conditions(
    conditions: Iterable[Mapping[str, Any]], ready_state: tuple[str, str, str], now: str
) -> list[dict[str, Any]] | None:
    """Return the conditions of an offline node, or None if they are already up to date.

    Args:
        conditions: The node's current conditions as JSON trees.
        ready_state: The status, reason and message for the Ready condition.
        now: The current time in RFC 3339 format.
    """
    status, reason, message = ready_state
    updated = []
    changed = False
    for condition in conditions:
        kind = condition["type"]
        # Only the Ready condition shows why the node is offline. The other conditions become Unknown.
        new = (status, reason, message) if kind == "Ready" else UNKNOWN
        if kind not in NODE_CONDITIONS or (
            condition.get("reason") == new[1] and condition.get("status") in {new[0], "Unknown"}
        ):
            updated.append(dict(condition))
            continue
        changed = True
        updated.append(
            {
                **condition,
                "status": new[0],
                "reason": new[1],
                "message": new[2],
                "lastTransitionTime": now,
            }
        )
    return updated if changed else None
