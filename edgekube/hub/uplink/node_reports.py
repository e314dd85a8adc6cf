"""Writes the Node objects that agents report, and their Ready condition while an agent is away. Keys are node names."""

import asyncio
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from edgekube.api.edge.node_conditions import AGENT_STOPPED, KUBELET_STOPPED, LINK_FLAPPING, SHUTTING_DOWN
from edgekube.api.helpers.conditions import has_condition
from edgekube.api.helpers.node_labels import HOSTNAME
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.api.validation.common.resources import is_extended
from edgekube.client.typed import Client
from edgekube.control.informer import Informers
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter
from edgekube.hub.downlink.node_view import to_json_tree
from edgekube.hub.node_clients import REFUSALS, NodeClients, RefusalLog
from edgekube.hub.sessions.flap_damping import HOLD_SECONDS
from edgekube.hub.sessions.registry import NodeConnectivity, NodeSessions
from edgekube.hub.uplink.acknowledgment import MarkWritten
from edgekube.lib.clock import Clock, format_time
from edgekube.lib.formats.decoding import MalformedData, decode_json

AGENT_LABELS = "edgekube.io/agent-labels"
"""Annotation: the labels that the agent set, so that they go when the agent no longer says them."""
RECONNECT_GRACE_SECONDS = 1.0
"""Seconds a lost connection may take to come back before the node counts as unreachable."""
MAX_TAINTS = 32
COMPARE_SECONDS = 300.0
"""A Node is compared with its last report again after this time: agents hardly repeat what has not changed."""
NODE_CONDITIONS = ("Ready", "MemoryPressure", "DiskPressure", "PIDPressure")
UNKNOWN = ("Unknown", "NodeStatusUnknown", "Kubelet stopped posting node status.")
STOPPED = ("False", KUBELET_STOPPED, AGENT_STOPPED)
SHUT_DOWN = ("False", KUBELET_STOPPED, "the node was shut down")
FLAPPING = (
    "Unknown",
    LINK_FLAPPING,
    f"the node's link keeps breaking; it is Ready once that holds for {HOLD_SECONDS:.0f}s",
)


@dataclass(slots=True)
class _PendingReport:
    raw: bytes
    seqs: list[int] = field(default_factory=list)

    @property
    def node(self) -> core_v1.Node:
        """It is kept for as long as the node is, and takes three times the memory when decoded."""
        return decode_json(self.raw, core_v1.Node)


class NodeReportWriter:
    """Updates Nodes, which come to be by joining only; `controller.queue.add(name)` makes it look."""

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
        self._refusals = RefusalLog()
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

    def enqueue(self, name: str, seq: int, raw: bytes) -> None:
        """Queue a report; a malformed one is dropped."""
        try:
            decode_json(raw, core_v1.Node)
        except MalformedData as error:
            self._refusals.add(name, error)
            self._mark_written(name, (seq,))
            return
        known = self._pending.get(name)
        self._pending[name] = _PendingReport(raw, [*(known.seqs if known else ()), seq])
        self.controller.queue.add(name)

    def trigger(self, name: str, *, after: float = 0.0) -> None:
        """Look at a node whose presence changed, in `after` seconds."""
        if after:
            self.controller.queue.add_after(name, after)
        else:
            self.controller.queue.add(name)

    def _needs_report(self, node: core_v1.Node) -> bool:
        """Tell whether the node's last report is to be written again: a connected node was called lost, for one."""
        lost = has_condition(node.status.conditions, "Ready", status="Unknown")
        return has_unallocated_extended_resources(node.status) or (
            lost and self._sessions.is_connected(node.metadata.name)
        )

    async def reconcile(self, name: str) -> float | None:
        """Write the report of a node that is there, or that nobody knows of one that is not."""
        session = self._sessions.get(name)
        report = self._pending.get(name)
        node = self._nodes.get(Key("", name))
        has_moved = not self._sessions.is_connected(name) and self._sessions.elsewhere.cells_of(name)
        if session is None or has_moved:
            return None
        epoch = session.receiver.epoch
        now = asyncio.get_running_loop().time()
        if session.connectivity is not NodeConnectivity.CONNECTED:
            session.flaps.lost(epoch, now)
            if node is not None and not session.flaps.is_damped(now):
                await self._mark_disconnected(node, _absence(session.connectivity, report))
            return HOLD_SECONDS if session.flaps.is_damped(now) else None
        if node is not None and (hold := session.flaps.hold(epoch, now)):
            await self._mark_disconnected(node, FLAPPING)
            return max(hold, 1.0)
        if report is None:
            return None
        seqs = tuple(report.seqs)
        if node is not None:
            await self._write(node, report.node)
        self._mark_written(name, seqs)
        del report.seqs[: len(seqs)]
        # Boards that came together are not compared together.
        return COMPARE_SECONDS * (1 + hash(name) % 100 / 100)

    async def _write(self, node: core_v1.Node, report: core_v1.Node) -> None:
        key = Key("", node.metadata.name)
        writer = ObjectWriter(self._clients(key.name), self._nodes)
        # A board can remove the annotation, and so send any number of first reports.
        has_room = len(node.spec.taints) < MAX_TAINTS
        if report.spec.taints and has_room and AGENT_LABELS not in node.metadata.annotations:
            node = await self._register_taints(node, report.spec.taints[:MAX_TAINTS])
        if patch := metadata_patch(node.metadata, report.metadata):
            try:
                node = await writer.patch(key, {"metadata": {"uid": node.metadata.uid, **patch}})
            except REFUSALS as error:
                self._refusals.add(key.name, error)
        now = format_time(self._clock())
        try:
            status = node_status_patch(to_json_tree(node.status), _reported_status(node, report), now)
            await _patch_status(writer, node, status)
        except REFUSALS as error:
            self._refusals.add(key.name, error)

    async def _register_taints(self, node: core_v1.Node, taints: Iterable[core_v1.Taint]) -> core_v1.Node:
        """Add the taints of a node's first report, before it is Ready: a kubelet may create its Node with them, too."""
        merged = {(taint.key, taint.effect): taint for taint in (*taints, *node.spec.taints)}
        patch = {
            "metadata": {"resourceVersion": node.metadata.resource_version},
            "spec": {"taints": to_json_tree(tuple(merged.values()))},
        }
        try:
            return await self._writer.patch(Key("", node.metadata.name), patch)
        except REFUSALS as error:
            self._refusals.add(node.metadata.name, error)
            return node

    async def _mark_disconnected(self, node: core_v1.Node, verdict: tuple[str, str, str]) -> None:
        conditions = disconnected_conditions(
            to_json_tree(node.status.conditions), verdict, format_time(self._clock())
        )
        if conditions is not None:
            await _patch_status(self._writer, node, {"conditions": conditions})


def _absence(connectivity: NodeConnectivity, report: _PendingReport | None) -> tuple[str, str, str]:
    """Return why a node is away. A machine that shuts down may lose its network before the goodbye."""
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
    """Return the merge patch for labels and annotations: the agent's own set, others untouched."""
    owned = set(filter(None, current.annotations.get(AGENT_LABELS, "").split(",")))
    labels: dict[str, str | None] = {
        name: value for name, value in report.labels.items() if current.labels.get(name) != value
    }
    labels.update({name: None for name in owned - set(report.labels) if name in current.labels})
    if HOSTNAME not in report.labels:
        labels.pop(HOSTNAME, None)
    names = ",".join(sorted(set(report.labels) | (owned & {HOSTNAME})))
    wanted = {**report.annotations, AGENT_LABELS: names}
    annotations = {name: v for name, v in wanted.items() if current.annotations.get(name) != v}
    return {k: v for k, v in (("labels", labels), ("annotations", annotations)) if v}


def _reported_status(node: core_v1.Node, report: core_v1.Node) -> dict[str, Any]:
    """Return a report's status; the public addresses of a machine in a cloud are the provider's to tell."""
    status: dict[str, Any] = to_json_tree(report.status)
    if node.spec.provider_id:
        own = [each for each in report.status.addresses if each.type != "ExternalIP"]
        status["addresses"] = to_json_tree(
            [*own, *(each for each in node.status.addresses if each.type == "ExternalIP")]
        )
    return status


def node_status_patch(current: Mapping[str, Any], report: Mapping[str, Any], now: str) -> dict[str, Any]:
    """Return the merge patch of a status; others' conditions and fields stay."""
    wanted = {"volumesInUse": None, "declaredFeatures": None, **report, **_resource_amounts(current, report)}
    known = {c["type"]: c for c in current.get("conditions", ())}
    mine = [_with_transition_time(c, known.get(c["type"]), now) for c in report.get("conditions", ())]
    types = {c["type"] for c in mine}
    wanted["conditions"] = [*mine, *(c for t, c in known.items() if t not in types)]
    patch: dict[str, Any] = {}
    for name, value in wanted.items():
        if current.get(name) == value:
            continue
        old = current.get(name)
        if isinstance(value, dict) and isinstance(old, dict):
            # In a merge patch, what is left out stays.
            value = {**{key: None for key in old if key not in value}, **value}  # noqa: PLW2901
        patch[name] = value
    if not patch.get("conditions", True):
        del patch["conditions"]
    return patch


def has_unallocated_extended_resources(status: core_v1.NodeStatus | None) -> bool:
    """Tell whether somebody gave a node a resource that pods cannot have yet, or took one away."""
    return status is not None and _extended_resources(status.capacity) != _extended_resources(
        status.allocatable
    )


def _extended_resources(amounts: Mapping[str, Any] | None) -> dict[str, Any]:
    return {name: amount for name, amount in (amounts or {}).items() if is_extended(name)}


def _resource_amounts(current: Mapping[str, Any], report: Mapping[str, Any]) -> dict[str, Any]:
    """
    Return capacity and allocatable with the extended resources that others gave the node.

    A person patches the capacity alone; what pods may have of it follows (Kubernetes docs, "Advertise
    Extended Resources for a Node").
    """
    kept = _extended_resources(current.get("capacity"))
    return {part: {**kept, **report[part]} for part in ("capacity", "allocatable") if part in report}


def _with_transition_time(
    report: Mapping[str, Any], known: Mapping[str, Any] | None, now: str
) -> dict[str, Any]:
    """Return a condition; if it turned here (it was Unknown while the node was away), it turned now."""
    if known is None or known.get("status") == report["status"]:
        return dict(report)
    if report.get("lastTransitionTime", "") > known.get("lastTransitionTime", ""):
        return dict(report)
    return {**report, "lastTransitionTime": now}


def disconnected_conditions(
    conditions: Iterable[Mapping[str, Any]], verdict: tuple[str, str, str], now: str
) -> list[dict[str, Any]] | None:
    """Return the conditions of a node that is away; None when they say so already."""
    status, reason, message = verdict
    found = []
    changed = False
    for condition in conditions:
        kind = condition["type"]
        # Stopped is known of Ready only; the rest is then as unknown as of a lost node.
        new = (status, reason, message) if kind == "Ready" else UNKNOWN
        if kind not in NODE_CONDITIONS or (
            condition.get("reason") == new[1] and condition.get("status") in {new[0], "Unknown"}
        ):
            found.append(dict(condition))
            continue
        changed = True
        found.append(
            {
                **condition,
                "status": new[0],
                "reason": new[1],
                "message": new[2],
                "lastTransitionTime": now,
            }
        )
    return found if changed else None
