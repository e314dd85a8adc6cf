"""Deletes pods that no other controller cleans up, like Kubernetes' pkg/controller/podgc.

These are the pods of deleted nodes, terminating pods on out-of-service nodes, abandoned download pods, and
the oldest terminated pods when there are too many.
"""

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from msgspec import to_builtins

from edgekube.api.edge.pod_rollouts import only_downloads
from edgekube.api.errors import Conflict, Invalid, NotFound, RequestEntityTooLarge
from edgekube.api.helpers.disruption_target import disruption_status
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.helpers.taints import OUT_OF_SERVICE
from edgekube.api.kinds import core_v1 as core
from edgekube.api.quota.pods import uses_resources
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.client.control.object_errors import ObjectsFailed
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.controller_refs import get_controller_of
from edgekube.server.controllers.nodes.health import is_node_ready
from edgekube.server.controllers.pods import is_active

NODE_QUARANTINE_SECONDS = 40.0
"""The time to keep the pods of a deleted node, in case the node registers again."""
ALL = "all"


@dataclass(frozen=True, slots=True)
class Plan:
    """The pods to delete, grouped by the reason for deleting them."""

    orphans: tuple[core_v1.Pod, ...]
    """The pods of deleted nodes. They are marked as Failed before they are deleted."""
    lost: tuple[core_v1.Pod, ...]
    """Terminating pods on out-of-service nodes, which will never report that the pods have stopped.

    They are marked as Failed before they are deleted.
    """
    surplus: tuple[core_v1.Pod, ...]
    """Terminated pods over the limit, and terminating pods that were never scheduled."""
    requeue_after: float | None


def plan(
    pods: Sequence[core_v1.Pod],
    nodes: Collection[str],
    missing: Mapping[str, float],
    now: float,
    *,
    keep: int,
    out_of_service: Collection[str] = (),
) -> Plan:
    """Decide which pods to garbage collect.

    Args:
        pods: All pods in the cluster.
        nodes: The names of the existing nodes.
        missing: The time at which each deleted node was first found missing, by node name.
        now: The time on the monotonic clock, in seconds.
        keep: The maximum number of terminated pods to keep. 0 means no limit.
        out_of_service: The names of the nodes that are out of service.
    """
    orphans = []
    lost = []
    surplus = []
    delays = []
    terminated = []
    for pod in pods:
        name = pod.spec.node_name
        if name and name not in nodes:
            wait = missing.get(name, now) + NODE_QUARANTINE_SECONDS - now
            if wait <= 0:
                orphans.append(pod)
            else:
                delays.append(wait)
        elif name in out_of_service and pod.metadata.deletion_timestamp:
            lost.append(pod)
        elif not name and pod.metadata.deletion_timestamp:
            surplus.append(pod)
        elif pod.status.phase in TERMINAL_PHASES and not pod.metadata.deletion_timestamp:
            terminated.append(pod)
    terminated.sort(key=lambda pod: (pod.metadata.creation_timestamp, pod.metadata.name))
    if keep > 0:
        surplus += terminated[: max(len(terminated) - keep, 0)]
    return Plan(tuple(orphans), tuple(lost), tuple(surplus), min(delays, default=None))


def abandoned_downloads(pods: Sequence[core_v1.Pod], now: float) -> list[core_v1.Pod]:
    """Return the download pods beyond one for each pod that a quota counts at `now`, in Unix seconds.

    No quota counts a download pod. Its user can change its owner, orphan the pods of its workload, or keep it
    with a finalizer.
    """
    unused_owners = {
        (pod.metadata.namespace, pod.metadata.uid): pod for pod in pods if not only_downloads(pod)
    }
    downloads = sorted(
        filter(only_downloads, pods), key=lambda pod: (is_active(pod), pod.metadata.creation_timestamp)
    )
    abandoned = []
    for pod in reversed(downloads):
        reference = get_controller_of(pod)
        owner = unused_owners.pop((pod.metadata.namespace, reference.uid), None) if reference else None
        if owner is None or not uses_resources(to_builtins(owner), now):
            abandoned.append(pod)
    return abandoned


def is_out_of_service(node: core_v1.Node | None) -> bool:
    """Return whether a node is not Ready and an administrator has tainted it as out of service."""
    return (
        node is not None
        and any(taint.key == OUT_OF_SERVICE for taint in node.spec.taints)
        and not is_node_ready(node)
    )


class PodGcReconciler:
    """Deletes pods that no other controller deletes. A single work queue key covers all pods."""

    def __init__(self, context: ControllerContext) -> None:
        self.pods = context.informers.of(core.PODS)
        self.nodes = context.informers.of(core.NODES)
        self._client = context.client
        self._writer = ObjectWriter(context.client, self.pods)
        self._clock = context.clock
        self._tick = context.tick
        self._keep = context.options.terminated_pod_gc_threshold
        self._missing: dict[str, float] = {}

    def keys_of_pod(self, pod: core_v1.Pod) -> Iterable[str]:
        """Return the work queue key that triggers garbage collection if this pod may need it.

        The controller uses a single key for all pods. The result is empty if the pod needs no cleanup.
        """
        node = self.nodes.get(Key("", pod.spec.node_name)) if pod.spec.node_name else None
        is_terminating = bool(pod.metadata.deletion_timestamp)
        is_orphaned = (node is None and bool(pod.spec.node_name)) or (
            is_terminating and (node is None or is_out_of_service(node))
        )
        return [ALL] if is_orphaned or pod.status.phase in TERMINAL_PHASES or only_downloads(pod) else []

    def is_node_missing(self, node: str) -> bool:
        """Return whether a Node has been deleted, but its pods are kept in case it registers again."""
        return node in self._missing

    async def reconcile(self, _key: str) -> float | None:
        """Delete all pods that currently qualify for garbage collection."""
        now = self._tick()
        nodes = {node.metadata.name for node in self.nodes} | {key.name for key in self.nodes.quarantined}
        missing_nodes = {pod.spec.node_name for pod in self.pods if pod.spec.node_name} - nodes
        self._missing = {name: self._missing.get(name, now) for name in missing_nodes}
        out_of_service = {node.metadata.name for node in self.nodes if is_out_of_service(node)}
        planned = plan(
            tuple(self.pods), nodes, self._missing, now, keep=self._keep, out_of_service=out_of_service
        )
        failures = []
        deletions: tuple[tuple[Sequence[core_v1.Pod], Callable[[core_v1.Pod], Awaitable[object]]], ...] = (
            (planned.orphans, lambda pod: self._delete_orphan(pod, self._clock())),
            (planned.lost, lambda pod: self._fail_and_delete(pod, self._clock(), "node is out of service")),
            (planned.surplus, lambda pod: self._writer.delete(pod, grace=0)),
            (abandoned_downloads(tuple(self.pods), self._clock()), self._delete_download),
        )
        for pods, delete in deletions:
            for pod in pods:
                try:
                    await delete(pod)
                except Exception as error:  # noqa: BLE001 - the control loop reports it
                    failures.append((pod, error))
        if failures:
            raise ObjectsFailed(failures, planned.requeue_after)
        return planned.requeue_after

    async def _delete_download(self, pod: core_v1.Pod) -> None:
        """Delete a download pod despite its finalizers.

        A deletion that has begun keeps its grace period, in which the node hands the images to the new pod.
        """
        if not pod.metadata.deletion_timestamp:
            await self._writer.delete(pod, grace=0)
        elif pod.metadata.finalizers:
            patch = {"metadata": {"uid": pod.metadata.uid, "finalizers": None}}
            with suppress(NotFound, Conflict):
                await self._client.patch(core.PODS, key_of(pod), patch)

    async def _delete_orphan(self, pod: core_v1.Pod, now: float) -> None:
        """Delete a pod after confirming with the API server that its node no longer exists."""
        try:
            await self._client.get(core.NODES, Key("", pod.spec.node_name))
        except NotFound:
            pass
        else:
            return
        await self._fail_and_delete(pod, now, "node no longer exists")

    async def _fail_and_delete(self, pod: core_v1.Pod, now: float, cause: str) -> None:
        if pod.status.phase not in TERMINAL_PHASES:
            status = disruption_status(pod, "DeletionByPodGC", message=f"PodGC: {cause}", now=now)
            patch = {"metadata": {"uid": pod.metadata.uid}, "status": {**status, "phase": "Failed"}}
            try:
                pod = await self._writer.patch(
                    key_of(pod), patch, kind="application/strategic-merge-patch+json", subresource="status"
                )
            except (NotFound, Conflict):
                return
            except (Invalid, RequestEntityTooLarge):
                # A node can write a status that makes this patch fail. That must not block the deletion of
                # this pod, whose tokens would stay valid, or of the pods after it.
                pass
        await self._writer.delete(pod, grace=0)


def build(context: ControllerContext) -> Controller[str]:
    """Create the pod garbage collector."""
    reconciler = PodGcReconciler(context)
    controller = Controller("pod-gc", reconciler)

    def node_changed(_old: core_v1.Node | None, new: core_v1.Node | None) -> None:
        if new is None or is_out_of_service(new) or reconciler.is_node_missing(new.metadata.name):
            controller.add_batched(ALL, len(reconciler.pods))

    controller.watch(reconciler.pods, reconciler.keys_of_pod, size=lambda _key: len(reconciler.pods))
    controller.wait_for(reconciler.nodes)
    reconciler.nodes.subscribe(node_changed)
    reconciler.nodes.on_quarantine_end(lambda: controller.queue.add(ALL))
    return controller
