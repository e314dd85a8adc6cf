"""Evicts pods that do not tolerate a NoExecute taint of their node.

Unlike the Kubernetes controller, this one takes into account that an offline node keeps running its pods.
Such pods may get a NodeOffline condition instead of being deleted. See `edgekube.io/when-offline` in
docs/explanation/offline-operation.md.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

from edgekube.api.edge.offline_pods import (
    OFFLINE_TAINTS,
    lease_seconds,
    offline_reason,
    selected_node,
    stops_when_offline,
)
from edgekube.api.edge.offline_policy import FENCING_LABEL, PINNED, REPLACEABLE
from edgekube.api.errors import StatusError
from edgekube.api.helpers.disruption_target import disruption_status
from edgekube.api.helpers.mirror_pods import is_mirror_pod
from edgekube.api.helpers.pod_references import pod_claims
from edgekube.api.helpers.taints import NO_EXECUTE, tolerates
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.client.control.index import node_of
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter, guarded_patch
from edgekube.client.typed import STRATEGIC_MERGE_PATCH
from edgekube.lib.clock import format_time
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.controller_refs import get_controller_of
from edgekube.server.controllers.nodes.health import is_node_ready, is_node_unreachable
from edgekube.server.controllers.nodes.offline_condition import MESSAGES, conditions_with, plan_return
from edgekube.server.controllers.pods import is_active

WORKERS = 4
OWNERS_KEPT_WHEN_OFFLINE = frozenset({"", "ReplicaSet", "ReplicationController", "StatefulSet"})
"""The owner kinds whose pods are kept on an offline node. "" stands for a pod without a controller.

Other controllers start a replacement only if the pod is deleted.
"""


def no_execute_taints(node: core_v1.Node | None) -> Sequence[core_v1.Taint]:
    """Return a node's NoExecute taints. The result is empty if `node` is None."""
    return [taint for taint in node.spec.taints if taint.effect == NO_EXECUTE] if node is not None else ()


def evict_at(
    tolerations: Sequence[core_v1.Toleration], taints: Mapping[core_v1.Taint, float], now: float
) -> float | None:
    """Return when a pod must be evicted, or None if it tolerates all the taints indefinitely.

    All times are seconds on the monotonic clock.

    Args:
        tolerations: The pod's tolerations.
        taints: Each NoExecute taint, with the time from which `tolerationSeconds` is counted.
        now: The current time, which is returned if a taint is not tolerated at all.
    """
    deadlines = []
    for taint, since in taints.items():
        matching = [t for t in tolerations if tolerates(t, taint)]
        if not matching:
            return now
        durations = [t.toleration_seconds for t in matching if t.toleration_seconds is not None]
        if durations:
            deadlines.append(since + max(0, min(durations)))
    return min(deadlines, default=None)


async def evict(writer: ObjectWriter[core_v1.Pod], pod: core_v1.Pod, *, status: Mapping[str, object]) -> None:
    """Record the reason for an eviction in a pod's status, and then delete the pod.

    Args:
        writer: Patches and deletes the pod.
        pod: The pod to evict.
        status: A strategic merge patch for the pod's status.
    """
    patch = {"metadata": {"uid": pod.metadata.uid}, "status": status}
    # A node must not be able to prevent the eviction by writing a status that makes this patch fail.
    with suppress(StatusError):
        pod = await writer.patch(key_of(pod), patch, kind=STRATEGIC_MERGE_PATCH, subresource="status")
    await writer.delete(pod)


class TaintEvictionReconciler:
    """Evicts pods from tainted nodes when their `tolerationSeconds` have passed."""

    def __init__(self, context: ControllerContext) -> None:
        self.pods = context.informers.of(core.PODS)
        self.nodes = context.informers.of(core.NODES)
        self._writer = ObjectWriter(context.client, self.pods)
        self._tick = context.tick
        self._options = context.options
        self.claims = context.informers.of(core.PERSISTENT_VOLUME_CLAIMS)
        self.volumes = context.informers.of(core.PERSISTENT_VOLUMES)
        self._reason_since: dict[Key, float] = {}
        """When each pod on a reconnected node got the current reason of its NodeOffline condition."""
        self._events = context.events.recorder("taint-eviction-controller")
        self._taints_first_seen: dict[str, dict[core_v1.Taint, float]] = {}
        """When each node's taints were first seen.

        `timeAdded` may be missing or may come from a wrong clock.
        """
        self._exposed: dict[Key, tuple[str, float]] = {}
        """The UID of each pod on a node with NoExecute taints, and when the pod was first seen there."""
        self._pods_by_node = context.informers.index(core.PODS, node_of)

    def keys_of_pod(self, pod: core_v1.Pod) -> Iterable[Key]:
        """Return a pod's work queue key if the taint eviction controller must check the pod.

        That is the case if its node has a NoExecute taint. It is also the case if the pod has edgekube's
        NodeOffline condition, which marks pods that were kept on an offline node.
        """
        is_tainted = no_execute_taints(self.nodes.get(Key("", pod.spec.node_name)))
        return [key_of(pod)] if is_tainted or offline_reason(pod) else []

    def keys_of_node(self, node: core_v1.Node) -> Iterable[Key]:
        """Return the keys of the pods to reconcile when a node changes.

        If the node has a NoExecute taint, these are all its pods. Otherwise, they are only the pods with the
        NodeOffline condition, which marks pods that were kept while the node was offline.
        """
        is_tainted = self._first_seen(node)
        return [
            key_of(pod)
            for pod in self._pods_by_node.of(node.metadata.name)
            if is_tainted or offline_reason(pod)
        ]

    def _first_seen(self, node: core_v1.Node | None) -> Mapping[core_v1.Taint, float]:
        """Return a node's NoExecute taints, each with the time at which it was first seen."""
        if node is None:
            return {}
        name = node.metadata.name
        now = self._tick()
        previous = self._taints_first_seen.pop(name, {})
        if found := {taint: previous.get(taint, now) for taint in no_execute_taints(node)}:
            self._taints_first_seen[name] = found
        return found

    def _exposed_since(self, pod: core_v1.Pod, now: float) -> float:
        uid, since = self._exposed.get(key_of(pod), ("", now))
        since = since if uid == pod.metadata.uid else now
        self._exposed[key_of(pod)] = (pod.metadata.uid, since)
        return since

    async def reconcile(self, key: Key) -> float | None:
        """Evict one pod if its toleration of a NoExecute taint has expired.

        A pod that is kept on an offline node is marked with edgekube's NodeOffline condition, which this
        method also updates.
        """
        pod = self.pods.get(key)
        node = self.nodes.get(Key("", pod.spec.node_name)) if pod is not None else None
        taints = self._first_seen(node)
        now = self._tick()
        if not taints:
            self._exposed.pop(key, None)
        if pod is None or node is None:
            self._reason_since.pop(key, None)
            return None
        is_ready = is_node_ready(node)
        is_offline = not is_ready and (
            is_node_unreachable(node) or not self._options.is_connected(node.metadata.name)
        )
        if pod.metadata.deletion_timestamp:
            return await self._evict_fenced(pod) if taints and is_offline and is_fenced(pod, node) else None
        requeue_after = await self._handle_reconnected_node(pod) if is_ready and offline_reason(pod) else None
        exposed_since = self._exposed_since(pod, now) if taints else now
        other_taints = {taint: max(since, exposed_since) for taint, since in taints.items()}
        offline_taints = {taint: other_taints.pop(taint) for taint in taints if taint.key in OFFLINE_TAINTS}
        # Ignore the offline taints of a node that is Ready again, because they are about to be removed.
        offline_deadline = evict_at(pod.spec.tolerations, {} if is_ready else offline_taints, now)
        taint_deadline = evict_at(pod.spec.tolerations, other_taints, now)
        if taint_deadline is not None and taint_deadline <= now:
            await self._evict(pod)
        elif offline_deadline is not None and offline_deadline <= now:
            if is_offline:
                requeue_after = await self._handle_offline_node(pod, node)
            elif not offline_reason(pod):
                await self._evict(pod)
        delays = [
            deadline - now
            for deadline in (offline_deadline, taint_deadline)
            if deadline is not None and deadline > now
        ]
        return min(filter(None, (requeue_after, *delays)), default=None)

    async def _evict(self, pod: core_v1.Pod) -> None:
        self._events.normal(pod, "TaintManagerEviction", f"Marking for deletion Pod {key_of(pod)}")
        message = "Taint manager: deleting due to NoExecute taint"
        status = disruption_status(pod, "DeletionByTaintManager", message=message, now=self._options.clock())
        await evict(self._writer, pod, status=status)

    async def _handle_offline_node(self, pod: core_v1.Pod, node: core_v1.Node) -> float | None:
        """Handle a pod whose node has been offline for longer than the pod tolerates.

        The pod is either evicted or kept. A kept pod gets edgekube's NodeOffline condition, which shows
        that its node is offline.
        """
        if is_fenced(pod, node):
            return await self._evict_fenced(pod)
        owner = get_controller_of(pod)
        # A node without fencing cannot stop the pod, so the pod must not be replaced.
        if is_active(pod) and (stops_when_offline(pod) or self._is_pinned(pod)):
            await self._set_offline_reason(pod, PINNED)
        elif is_active(pod) and (owner.kind if owner else "") in OWNERS_KEPT_WHEN_OFFLINE:
            await self._set_offline_reason(pod, REPLACEABLE)
        else:
            await self._evict(pod)
        return None

    async def _evict_fenced(self, pod: core_v1.Pod) -> float | None:
        """Delete a pod on an offline node once the node is certain to have stopped the pod.

        This applies to pods that are annotated to stop when their node is offline. Such a pod runs under a
        lease, which is a time-limited permission that the server keeps renewing. The node stops the pod when
        the lease expires.

        The pod is first deleted gracefully, so that the server does not renew the lease again. It is then
        force-deleted.
        """
        remaining = lease_seconds(pod) - self._options.pod_lease_age(pod.spec.node_name)
        if remaining > 0:
            return max(remaining, 1.0)
        if not pod.metadata.deletion_timestamp:
            await self._evict(pod)
        elif pod.metadata.deletion_grace_period_seconds:
            self._events.normal(
                pod,
                "Fenced",
                (
                    f"Deleting the pod because its lease has expired, so node {pod.spec.node_name} "
                    "has stopped it"
                ),
            )
            await self._writer.delete(pod, grace=0)
        return None

    def _is_pinned(self, pod: core_v1.Pod) -> bool:
        """Return whether a pod is tied to its node by a selector or a local volume.

        Replacing such a pod while its node is offline does not help. The replacement would wait for the same
        node, and then run alongside the original pod.
        """
        claims = filter(
            None, (self.claims.get(key) for key, is_ephemeral in pod_claims(pod) if not is_ephemeral)
        )
        volumes = filter(None, (self.volumes.get(Key("", claim.spec.volume_name)) for claim in claims))
        return bool(selected_node(pod.spec)) or any(
            each.spec.node_affinity and (each.spec.local or each.spec.host_path) for each in volumes
        )

    async def _handle_reconnected_node(self, pod: core_v1.Pod) -> float | None:
        """Update the NodeOffline condition of a pod whose node was offline and is Ready again.

        NodeOffline is edgekube's condition for a pod that was kept on an offline node.

        Returns:
            The seconds until the condition must be checked again, or None if no check is needed.
        """
        now = self._tick()
        planned = plan_return(pod, now - self._reason_since.setdefault(key_of(pod), now))
        await self._set_offline_reason(pod, planned.reason)
        return planned.requeue_after

    async def _set_offline_reason(self, pod: core_v1.Pod, reason: str) -> None:
        if reason == offline_reason(pod):
            return
        conditions = conditions_with(pod, reason, now=format_time(self._options.clock()))
        patch = guarded_patch(pod) | {"status": {"conditions": conditions}}
        await self._writer.patch(key_of(pod), patch, subresource="status")
        self._reason_since.pop(key_of(pod), None)
        if reason in {PINNED, REPLACEABLE}:
            self._events.warning(pod, "NodeOffline", MESSAGES[reason])


def is_fenced(pod: core_v1.Pod, node: core_v1.Node) -> bool:
    """Return whether the node is guaranteed to stop this pod when the node cannot reach the server."""
    return stops_when_offline(pod) and FENCING_LABEL in node.metadata.labels and not is_mirror_pod(pod)


def build(context: ControllerContext) -> Controller[Key]:
    """Create the taint eviction controller."""
    reconciler = TaintEvictionReconciler(context)
    controller = Controller("taint-eviction", reconciler, workers=WORKERS)
    controller.watch(reconciler.pods, reconciler.keys_of_pod)
    controller.watch(reconciler.nodes, reconciler.keys_of_node)
    controller.wait_for(reconciler.claims)
    controller.wait_for(reconciler.volumes)
    return controller
