"""Writes the pod statuses that nodes report, and deletes pods that have terminated."""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from msgspec.structs import replace

from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.edge.pod_readiness import status_on_node
from edgekube.api.errors import NotFound
from edgekube.api.helpers.annotations import MIRROR_ANNOTATION
from edgekube.api.helpers.pod_references import pod_claims
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.client.control.index import Index
from edgekube.client.control.informer import Informers
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.lib.distinct import flat_key
from edgekube.lib.formats.decoding import decode_json
from edgekube.protocol.wire import PodStatusReport, PodTerminated
from edgekube.server.hub.downlink.node_view import is_kubelet_condition, to_json_tree
from edgekube.server.hub.node_clients import PERMANENT_ERRORS, NodeClients, RejectionLog
from edgekube.server.hub.sessions.registry import ReportId
from edgekube.server.hub.uplink.confirmation import MarkWritten, PendingLimit, add_report_id

WORKERS = 64
MOVE_POLL_SECONDS = 1.0
MAX_PENDING_PER_NODE = 2000
"""The maximum number of pods with unwritten reports on one node.

Further reports are dropped, and the node repeats them later.
"""
FOREIGN_STATUS_FIELDS = (
    "nominated_node_name",
    "resource_claim_statuses",
    "extended_resource_claim_status",
    "node_allocatable_resource_claim_statuses",
)
"""Status fields that other components set. They are kept if the node's report omits them."""
Statuses = tuple[core_v1.ContainerStatus, ...]
MAX_CHARACTERS = 32 * 1024
"""The maximum total length of the names and paths of a pod's mounts.

Above it, no mounts are added, because the whole status could be rejected as too large.
"""


class PodKey(NamedTuple):
    """Identifies the pod that a report refers to, and the node that sent the report."""

    node: str
    namespace: str
    name: str
    uid: str


@dataclass(slots=True)
class _PendingReport:
    status: PodStatusReport | None = None
    is_terminated: bool = False
    report_ids: list[ReportId] = field(default_factory=list)


class PodReportWriter:
    """Updates the status of each pod in the API from the newest report of the pod's node.

    It then calls `mark_written`, which confirms the write to the node.
    """

    def __init__(self, clients: NodeClients, informers: Informers, mark_written: MarkWritten) -> None:
        self._clients = clients
        self._mark_written = mark_written
        self._rejections = RejectionLog()
        self._pods = informers.of(core.PODS)
        self._nodes = informers.of(core.NODES)
        self._moves = Index(informers.of(LOCAL_VOLUMES), _moving_claims)
        self._pending: dict[PodKey, _PendingReport] = {}
        self._pending_limit = PendingLimit(MAX_PENDING_PER_NODE)
        self.controller: Controller[PodKey] = Controller("hub-pods", self, workers=WORKERS)
        self.controller.report_errors_on(
            informers.errors, lambda key: self._pods.get(Key(key.namespace, key.name))
        )
        # A report can arrive before the caches have synced.
        self.controller.wait_for(self._pods)
        self.controller.wait_for(self._nodes)
        self.controller.wait_for(informers.of(LOCAL_VOLUMES))

    def enqueue(self, node: str, report_id: ReportId, body: PodStatusReport | PodTerminated) -> None:
        """Queue a node's report about a pod for writing to the API.

        The report replaces any status of the same pod that is still queued.

        Args:
            node: The name of the node that sent the report.
            report_id: The ID of the report, which is confirmed to the node after the write.
            body: The pod's status, or the notice that the pod has terminated.
        """
        key = PodKey(node, body.namespace, body.name, body.uid)
        pending = self._pending.get(key)
        if pending is None:
            if not self._pending_limit.take(node):
                return
            pending = self._pending[key] = _PendingReport()
        if isinstance(body, PodTerminated):
            pending.is_terminated = True
        else:
            pending.status = body
        add_report_id(pending.report_ids, report_id)
        self.controller.queue.add(key)

    async def reconcile(self, key: PodKey) -> float | None:
        """Write the pending status report of one pod to the API, and confirm the write to its node."""
        pending = self._pending.get(key)
        if pending is None:
            return None
        report_ids = tuple(pending.report_ids)
        pod = self._pods.get(Key(key.namespace, key.name))
        if pod is not None and pod.metadata.uid != key.uid:
            pod = None
        # A node may report only its own pods. Reports about other nodes' pods and about deleted pods are
        # ignored, and the next update for the node removes those pods from it.
        if pod is not None and pod.spec.node_name == key.node:
            if pending.is_terminated and self._has_moving_volume(pod):
                return MOVE_POLL_SECONDS
            try:
                await self._write(pod, pending)
            except PERMANENT_ERRORS as error:
                self._rejections.add(key.node, error)
        # After a restore, a pod that already runs may be waiting for the scheduler again. Without a
        # confirmation, its node repeats the report.
        if pod is None or pod.spec.node_name:
            self._mark_written(key.node, report_ids)
        del pending.report_ids[: len(report_ids)]
        if not pending.report_ids:
            self._forget(key)
        return None

    def _has_moving_volume(self, pod: core_v1.Pod) -> bool:
        """Return whether a pod's volume is moving off its cordoned node.

        The pod must stay until then. A drain ends when the pods are gone, and the node may then be
        turned off.
        """
        node = self._nodes.get(Key("", pod.spec.node_name))
        if node is None or not node.spec.unschedulable:
            return False
        return any(self._moves.count((pod.spec.node_name, claim)) for claim, _ in pod_claims(pod))

    async def _write(self, pod: core_v1.Pod, pending: _PendingReport) -> None:
        meta = pod.metadata
        # Only the node knows whether a static pod exists, so its mirror pod is deleted whenever the node
        # requests it.
        deletes = pending.is_terminated and (meta.deletion_timestamp or MIRROR_ANNOTATION in meta.annotations)
        if pending.status is not None and (meta.finalizers or not deletes):
            await self._write_status(pod, pending.status)
        if deletes:
            await self._writer(pod.spec.node_name).delete(pod, grace=0)

    def _writer(self, node: str) -> ObjectWriter[core_v1.Pod]:
        return ObjectWriter(self._clients(node), self._pods)

    async def _write_status(self, pod: core_v1.Pod, body: PodStatusReport) -> None:
        report = with_volume_mounts(decode_json(body.status, core_v1.PodStatus), pod.spec)
        # A NotReady node can still send reports, for example while its connection is flapping.
        report = status_on_node(report, self._nodes.get(Key("", pod.spec.node_name)))
        patch = status_patch(pod.status, report)
        if not patch:
            return
        meta = {"uid": pod.metadata.uid, "resourceVersion": pod.metadata.resource_version}
        key = key_of(pod)
        writer = self._writer(pod.spec.node_name)
        try:
            await writer.patch(key, {"metadata": meta, "status": patch}, subresource="status")
        except NotFound:
            self._pods.observe_delete(pod)

    def _forget(self, key: PodKey) -> None:
        del self._pending[key]
        self._pending_limit.free(key.node)


def _moving_claims(volume: LocalVolume) -> list[tuple[str, Key]]:
    """Return the node that a volume is leaving and the volume's claim, or nothing if it does not move."""
    move = volume.spec.transition
    claim = Key(volume.spec.claim_namespace, volume.spec.claim_name)
    return [(move.from_node, claim)] if move and move.action == "Move" else []


def status_patch(current: core_v1.PodStatus, report: core_v1.PodStatus) -> dict[str, Any]:
    """Build the merge patch that applies the pod status that a node reported.

    Fields and conditions that other components have set are kept.
    """
    foreign = {name: getattr(report, name) or getattr(current, name) for name in FOREIGN_STATUS_FIELDS}
    # The QoS class is immutable, so a report with another class would be rejected as a whole.
    foreign["qos_class"] = current.qos_class or report.qos_class
    desired = replace(report, conditions=_merged_conditions(current, report), **foreign)
    if desired == current:
        return {}
    old, new = to_json_tree((current, desired))
    return {name: new.get(name) for name in new | old if new.get(name) != old.get(name)}


def _merged_conditions(
    current: core_v1.PodStatus, report: core_v1.PodStatus
) -> tuple[core_v1.PodCondition, ...]:
    """Merge the pod conditions that a node reports with those that other components have set.

    If the result differs from the pod's current conditions only in order, return the current conditions.
    """
    reported_types = {each.type for each in report.conditions}
    others = [each for each in current.conditions if not is_kubelet_condition(each.type)]
    merged = [*report.conditions, *[each for each in others if each.type not in reported_types]]
    if report.start_time and all(each.type != "PodScheduled" for each in merged):
        # The kubelet also sets this condition on pods that were not scheduled: mirror pods, and pods created
        # with a nodeName.
        merged.append(
            core_v1.PodCondition(type="PodScheduled", status="True", last_transition_time=report.start_time)
        )
    if generation := report.observed_generation:
        merged = [
            replace(each, observed_generation=generation) if each.type == "PodScheduled" else each
            for each in merged
        ]
    is_same = sorted(map(flat_key, merged)) == sorted(map(flat_key, current.conditions))
    return current.conditions if is_same else tuple(merged)


def with_volume_mounts(report: core_v1.PodStatus, spec: core_v1.PodSpec) -> core_v1.PodStatus:
    """Return the reported pod status with the volume mounts of each container filled in.

    These fields only repeat the pod's spec, so the server fills them in and the node does not have to send
    them. See KEP-3857.
    """
    containers: tuple[core_v1.Container | core_v1.EphemeralContainer, ...] = (
        *spec.init_containers,
        *spec.containers,
        *spec.ephemeral_containers,
    )
    mounts = {each.name: each.volume_mounts for each in containers}
    if sum(len(one.name) + len(one.mount_path) for each in mounts.values() for one in each) > MAX_CHARACTERS:
        return report

    def completed(statuses: Statuses) -> Statuses:
        # `pop` uses each container's mounts only once. Otherwise, a node could multiply them by repeating a
        # container name.
        return tuple(
            replace(each, volume_mounts=tuple(map(_status, mounts.pop(each.name, ())))) for each in statuses
        )

    return replace(
        report,
        init_container_statuses=completed(report.init_container_statuses),
        container_statuses=completed(report.container_statuses),
        ephemeral_container_statuses=completed(report.ephemeral_container_statuses),
    )


def _status(mount: core_v1.VolumeMount) -> core_v1.VolumeMountStatus:
    # The container runtime does not support recursive read-only mounts. IfPossible falls back to Disabled,
    # and a container with Enabled does not start.
    return core_v1.VolumeMountStatus(
        name=mount.name,
        mount_path=mount.mount_path,
        read_only=mount.read_only or None,
        recursive_read_only="Disabled" if mount.read_only else "",
    )
