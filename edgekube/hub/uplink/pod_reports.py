"""Writes pod statuses reported by nodes, and deletes terminated pods. Keys are pods as their node names them."""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from msgspec.structs import replace

from edgekube.api.edge.pod_readiness import status_on_node
from edgekube.api.errors import NotFound
from edgekube.api.helpers.annotations import MIRROR_ANNOTATION
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.control.informer import Informers
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter
from edgekube.hub.downlink.node_view import KUBELET_CONDITIONS, to_json_tree
from edgekube.hub.node_clients import REFUSALS, NodeClients, RefusalLog
from edgekube.hub.uplink.acknowledgment import MarkWritten, PendingLimit
from edgekube.hub.uplink.volume_mounts import with_volume_mounts
from edgekube.lib.formats.decoding import decode_json
from edgekube.transport.wire import PodStatusReport, PodTerminated

WORKERS = 64
MAX_PENDING_PER_NODE = 2000
"""Pods of one node with something unwritten; more wait for the node to repeat them."""
FOREIGN_STATUS_FIELDS = (
    "nominated_node_name",
    "resource_claim_statuses",
    "extended_resource_claim_status",
    "node_allocatable_resource_claim_statuses",
    "qos_class",
)
"""Status fields that are not the node's to remove."""


class PodKey(NamedTuple):
    """A pod as a node names it."""

    node: str
    namespace: str
    name: str
    uid: str


@dataclass(slots=True)
class _PendingReport:
    body: PodStatusReport | PodTerminated
    seqs: list[int] = field(default_factory=list)


class PodReportWriter:
    """Writes the newest report of each pod, then calls `confirm(node, seqs)`."""

    def __init__(self, clients: NodeClients, informers: Informers, mark_written: MarkWritten) -> None:
        self._clients = clients
        self._mark_written = mark_written
        self._refusals = RefusalLog()
        self._pods = informers.of(core.PODS)
        self._nodes = informers.of(core.NODES)
        self._pending: dict[PodKey, _PendingReport] = {}
        self._places = PendingLimit(MAX_PENDING_PER_NODE)
        self.controller: Controller[PodKey] = Controller("hub-pods", self, workers=WORKERS)
        # A report may come before our own cache is full.
        self.controller.wait_for(self._pods)

    def enqueue(self, node: str, seq: int, body: PodStatusReport | PodTerminated) -> None:
        """Queue a report."""
        key = PodKey(node, body.namespace, body.name, body.uid)
        waiting = self._pending.get(key)
        if waiting is None:
            if not self._places.take(node):
                return
            waiting = self._pending[key] = _PendingReport(body)
        if not isinstance(waiting.body, PodTerminated):
            waiting.body = body
        waiting.seqs.append(seq)
        self.controller.queue.add(key)

    async def reconcile(self, key: PodKey) -> float | None:
        """Write what is waiting for a pod."""
        waiting = self._pending.get(key)
        if waiting is None:
            return None
        body = waiting.body
        seqs = tuple(waiting.seqs)
        pod = self._pods.get(Key(key.namespace, key.name))
        # A node speaks for its own pods only; of others' and of former ones there is nothing to write,
        # and the node's next difference takes them away.
        if pod is not None and pod.metadata.uid == key.uid and pod.spec.node_name == key.node:
            try:
                if isinstance(body, PodTerminated):
                    await _delete_pod(self._writer(key.node), pod)
                else:
                    await self._write_status(pod, body)
            except REFUSALS as error:
                self._refusals.add(key.node, error)
        self._mark_written(key.node, seqs)
        if waiting.body is body:
            self._forget(key)
        else:
            del waiting.seqs[: len(seqs)]
        return None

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
        self._places.free(key.node)


async def _delete_pod(writer: ObjectWriter[core_v1.Pod], pod: core_v1.Pod) -> None:
    # A mirror pod stands for what only its node knows, and goes when the node says so.
    if pod.metadata.deletion_timestamp or MIRROR_ANNOTATION in pod.metadata.annotations:
        await writer.delete(pod, grace=0)


def status_patch(current: core_v1.PodStatus, report: core_v1.PodStatus) -> dict[str, Any]:
    """Return the merge patch that makes `current` what the node reports, without what is not the node's."""
    foreign = {name: getattr(report, name) or getattr(current, name) for name in FOREIGN_STATUS_FIELDS}
    wanted = replace(report, conditions=_merged_conditions(current, report), **foreign)
    if wanted == current:
        return {}
    old, new = to_json_tree((current, wanted))
    return {name: new.get(name) for name in new | old if new.get(name) != old.get(name)}


def _merged_conditions(
    current: core_v1.PodStatus, report: core_v1.PodStatus
) -> tuple[core_v1.PodCondition, ...]:
    """Return the node's conditions and those of others; another order alone is no change."""
    own = KUBELET_CONDITIONS.union([each.type for each in report.conditions])
    merged = [*report.conditions, *[each for each in current.conditions if each.type not in own]]
    if report.start_time and all(each.type != "PodScheduled" for each in merged):
        # As a kubelet says of pods that no scheduler saw: mirror pods, and those made with a nodeName.
        merged.append(
            core_v1.PodCondition(type="PodScheduled", status="True", last_transition_time=report.start_time)
        )
    if seen := report.observed_generation:
        merged = [
            replace(each, observed_generation=seen) if each.type == "PodScheduled" else each
            for each in merged
        ]
    is_same = len(merged) == len(current.conditions) and set(merged) == set(current.conditions)
    return current.conditions if is_same else tuple(merged)
