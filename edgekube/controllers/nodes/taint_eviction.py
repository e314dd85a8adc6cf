"""
Taint eviction controller: deletes pods that do not tolerate a NoExecute taint of their node.

Unlike Kubernetes' it knows that a node that is away goes on working: see `edgekube.io/when-cut-off` in docs/offline.md.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

from edgekube.api.edge.offline_pods import (
    ABSENCE_TAINTS,
    cut_off_reason,
    lease_seconds,
    selected_node,
    stops_when_cut_off,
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
from edgekube.client.typed import STRATEGIC_MERGE_PATCH
from edgekube.control.index import node_of
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter, metadata_patch
from edgekube.controllers.context import ControllerContext
from edgekube.controllers.controller_refs import get_controller_of
from edgekube.controllers.nodes.cut_off_pods import MESSAGES, conditions_with, plan_return
from edgekube.controllers.nodes.health import is_node_ready, is_node_silent
from edgekube.controllers.pods import is_active
from edgekube.lib.clock import format_time

WORKERS = 4
STAYING_OWNERS = frozenset({"", "ReplicaSet", "ReplicationController", "StatefulSet"})
"""Controllers whose pods stay on a node that is away. Others start a copy only if the pod is deleted."""


def no_execute_taints(node: core_v1.Node | None) -> Sequence[core_v1.Taint]:
    """Return the taints with effect NoExecute."""
    return [taint for taint in node.spec.taints if taint.effect == NO_EXECUTE] if node is not None else ()


def evict_at(
    tolerations: Sequence[core_v1.Toleration], taints: Mapping[core_v1.Taint, float], now: float
) -> float | None:
    """
    Return when to evict a pod; None if it tolerates all taints for ever.

    `taints` says since when each may count against the pod; all in monotonic seconds.
    """
    deadlines = []
    for taint, since in taints.items():
        matching = [t for t in tolerations if tolerates(t, taint)]
        if not matching:
            return now
        patience = [t.toleration_seconds for t in matching if t.toleration_seconds is not None]
        if patience:
            deadlines.append(since + max(0, min(patience)))
    return min(deadlines, default=None)


async def evict(writer: ObjectWriter[core_v1.Pod], pod: core_v1.Pod, *, status: Mapping[str, object]) -> None:
    """Patch a pod's status with the reason, then delete it."""
    patch = {"metadata": {"uid": pod.metadata.uid}, "status": status}
    # A status that its node has spoilt must not keep a pod there.
    with suppress(StatusError):
        pod = await writer.patch(key_of(pod), patch, kind=STRATEGIC_MERGE_PATCH, subresource="status")
    await writer.delete(pod)


class TaintEvictionReconciler:
    """Evicts pods once their tolerationSeconds are over."""

    def __init__(self, context: ControllerContext) -> None:
        self.pods = context.informers.of(core.PODS)
        self.nodes = context.informers.of(core.NODES)
        self._writer = ObjectWriter(context.client, self.pods)
        self._tick = context.tick
        self._options = context.options
        self.claims = context.informers.of(core.PERSISTENT_VOLUME_CLAIMS)
        self.volumes = context.informers.of(core.PERSISTENT_VOLUMES)
        self._returning: dict[Key, float] = {}
        """Since when the condition of a pod that is back has had its reason."""
        self._events = context.events.recorder("taint-eviction-controller")
        self._first: dict[str, dict[core_v1.Taint, float]] = {}
        """When each taint of a node was first seen: timeAdded may be of a clock that was set since, or missing."""
        self._exposed: dict[Key, tuple[str, float]] = {}
        """Uid of each pod on a node with such taints, and when it was first seen there."""
        self._on = context.informers.index(core.PODS, node_of)

    def keys_of_pod(self, pod: core_v1.Pod) -> Iterable[Key]:
        """Return the pod's key if its node has a NoExecute taint, or the pod was cut off."""
        is_tainted = no_execute_taints(self.nodes.get(Key("", pod.spec.node_name)))
        return [key_of(pod)] if is_tainted or cut_off_reason(pod) else []

    def keys_of_node(self, node: core_v1.Node) -> Iterable[Key]:
        """Return the keys of the node's pods that `keys_of_pod` would."""
        is_tainted = self._first_seen(node)
        return [key_of(pod) for pod in self._on.of(node.metadata.name) if is_tainted or cut_off_reason(pod)]

    def _first_seen(self, node: core_v1.Node | None) -> Mapping[core_v1.Taint, float]:
        """Return the NoExecute taints, with the time they were first seen."""
        if node is None:
            return {}
        name = node.metadata.name
        now = self._tick()
        before = self._first.pop(name, {})
        if found := {taint: before.get(taint, now) for taint in no_execute_taints(node)}:
            self._first[name] = found
        return found

    def _exposed_since(self, pod: core_v1.Pod, now: float) -> float:
        uid, since = self._exposed.get(key_of(pod), ("", now))
        since = since if uid == pod.metadata.uid else now
        self._exposed[key_of(pod)] = (pod.metadata.uid, since)
        return since

    async def reconcile(self, key: Key) -> float | None:
        """Evict the pod when its toleration has expired; take it back with its node."""
        pod = self.pods.get(key)
        node = self.nodes.get(Key("", pod.spec.node_name)) if pod is not None else None
        taints = self._first_seen(node)
        now = self._tick()
        if not taints:
            self._exposed.pop(key, None)
        if pod is None or node is None:
            self._returning.pop(key, None)
            return None
        is_ready = is_node_ready(node)
        is_away = not is_ready and (
            is_node_silent(node) or not self._options.is_connected(node.metadata.name)
        )
        if pod.metadata.deletion_timestamp:
            return await self._evict_fenced(pod) if taints and is_away and _is_fenced(pod, node) else None
        again = await self._take_back(pod) if is_ready and cut_off_reason(pod) else None
        begun = self._exposed_since(pod, now) if taints else now
        counted = {taint: max(since, begun) for taint, since in taints.items()}
        absence = {taint: counted.pop(taint) for taint in taints if taint.key in ABSENCE_TAINTS}
        # Those of a node that is Ready again are about to go.
        missed = evict_at(pod.spec.tolerations, {} if is_ready else absence, now)
        expelled = evict_at(pod.spec.tolerations, counted, now)
        if expelled is not None and expelled <= now:
            await self._evict(pod)
        elif missed is not None and missed <= now:
            if is_away:
                again = await self._cut_off(pod, node)
            elif not cut_off_reason(pod):
                await self._evict(pod)
        waits = [deadline - now for deadline in (missed, expelled) if deadline is not None and deadline > now]
        return min(filter(None, (again, *waits)), default=None)

    async def _evict(self, pod: core_v1.Pod) -> None:
        self._events.normal(pod, "TaintManagerEviction", f"Marking for deletion Pod {key_of(pod)}")
        message = "Taint manager: deleting due to NoExecute taint"
        status = disruption_status(pod, "DeletionByTaintManager", message=message, now=self._options.clock())
        await evict(self._writer, pod, status=status)

    async def _cut_off(self, pod: core_v1.Pod, node: core_v1.Node) -> float | None:
        """Act for a pod whose node has been away for longer than it tolerates."""
        if _is_fenced(pod, node):
            return await self._evict_fenced(pod)
        owner = get_controller_of(pod)
        # A node without fencing cannot stop the pod, so the pod must not be replaced.
        if is_active(pod) and (stops_when_cut_off(pod) or self._is_pinned(pod)):
            await self._mark(pod, PINNED)
        elif is_active(pod) and (owner.kind if owner else "") in STAYING_OWNERS:
            await self._mark(pod, REPLACEABLE)
        else:
            await self._evict(pod)
        return None

    async def _evict_fenced(self, pod: core_v1.Pod) -> float | None:
        """Delete a pod whose lease is over, in two steps: after the first the hub renews it no more."""
        left = lease_seconds(pod) - self._options.pod_lease_age(pod.spec.node_name)
        if left > 0:
            return max(left, 1.0)
        if not pod.metadata.deletion_timestamp:
            await self._evict(pod)
        elif pod.metadata.deletion_grace_period_seconds:
            self._events.normal(
                pod, "Fenced", f"Node {pod.spec.node_name} has stopped the pod by now; deleting it"
            )
            await self._writer.delete(pod, grace=0)
        return None

    def _is_pinned(self, pod: core_v1.Pod) -> bool:
        """Tell whether a copy would only wait for the same node, and start there beside the pod."""
        claims = filter(
            None, (self.claims.get(key) for key, is_ephemeral in pod_claims(pod) if not is_ephemeral)
        )
        volumes = filter(None, (self.volumes.get(Key("", claim.spec.volume_name)) for claim in claims))
        return bool(selected_node(pod.spec)) or any(
            each.spec.node_affinity and (each.spec.local or each.spec.host_path) for each in volumes
        )

    async def _take_back(self, pod: core_v1.Pod) -> float | None:
        now = self._tick()
        decided = plan_return(pod, now - self._returning.setdefault(key_of(pod), now))
        await self._mark(pod, decided.reason)
        return decided.requeue_after

    async def _mark(self, pod: core_v1.Pod, reason: str) -> None:
        if reason == cut_off_reason(pod):
            return
        conditions = conditions_with(pod, reason, now=format_time(self._options.clock()))
        patch = metadata_patch(pod.metadata.uid, resourceVersion=pod.metadata.resource_version)
        await self._writer.patch(
            key_of(pod), patch | {"status": {"conditions": conditions}}, subresource="status"
        )
        self._returning.pop(key_of(pod), None)
        if reason in {PINNED, REPLACEABLE}:
            self._events.warning(pod, "CutOff", MESSAGES[reason])


def _is_fenced(pod: core_v1.Pod, node: core_v1.Node) -> bool:
    return stops_when_cut_off(pod) and FENCING_LABEL in node.metadata.labels and not is_mirror_pod(pod)


def build(context: ControllerContext) -> Controller[Key]:
    """Return the controller."""
    logic = TaintEvictionReconciler(context)
    controller = Controller("taint-eviction", logic, workers=WORKERS)
    controller.watch(logic.pods, logic.keys_of_pod)
    controller.watch(logic.nodes, logic.keys_of_node)
    controller.wait_for(logic.claims)
    controller.wait_for(logic.volumes)
    return controller
