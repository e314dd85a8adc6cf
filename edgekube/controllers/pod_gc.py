"""
Pod garbage collector (pkg/controller/podgc).

It deletes pods of deleted nodes, terminating ones of nodes out of service, and terminated ones over the limit.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from edgekube.api.errors import Conflict, Invalid, NotFound, RequestEntityTooLarge
from edgekube.api.helpers.disruption_target import disruption_status
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.helpers.taints import OUT_OF_SERVICE
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter
from edgekube.controllers.context import ControllerContext
from edgekube.controllers.nodes.health import is_node_ready

NODE_QUARANTINE_SECONDS = 40.0
"""Time after a node's deletion until its pods are deleted: it may be registered again."""
ALL = "all"


@dataclass(frozen=True, slots=True)
class Plan:
    """Pods to delete: `orphans` of deleted nodes and `lost` ones, which are marked as failed first, and `surplus`."""

    orphans: tuple[core_v1.Pod, ...]
    lost: tuple[core_v1.Pod, ...]
    """Terminating pods whose node is out of service and will never say that they ended."""
    surplus: tuple[core_v1.Pod, ...]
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
    """Plan the deletions; `missing` has the time since which a node has not existed."""
    orphans = []
    lost = []
    surplus = []
    waits = []
    ended = []
    for pod in pods:
        name = pod.spec.node_name
        if name and name not in nodes:
            wait = missing.get(name, now) + NODE_QUARANTINE_SECONDS - now
            if wait <= 0:
                orphans.append(pod)
            else:
                waits.append(wait)
        elif name in out_of_service and pod.metadata.deletion_timestamp:
            lost.append(pod)
        elif not name and pod.metadata.deletion_timestamp:
            surplus.append(pod)
        elif pod.status.phase in TERMINAL_PHASES and not pod.metadata.deletion_timestamp:
            ended.append(pod)
    ended.sort(key=lambda pod: (pod.metadata.creation_timestamp, pod.metadata.name))
    if keep > 0:
        surplus += ended[: max(len(ended) - keep, 0)]
    return Plan(tuple(orphans), tuple(lost), tuple(surplus), min(waits, default=None))


def is_out_of_service(node: core_v1.Node | None) -> bool:
    """Tell whether a node is off for good: tainted so by an administrator, and not Ready."""
    return (
        node is not None
        and any(taint.key == OUT_OF_SERVICE for taint in node.spec.taints)
        and not is_node_ready(node)
    )


class PodGcReconciler:
    """Deletes pods that no other controller deletes; has one key for all pods."""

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
        """Return the key if the pod may have to be deleted."""
        node = self.nodes.get(Key("", pod.spec.node_name)) if pod.spec.node_name else None
        ending = bool(pod.metadata.deletion_timestamp)
        stray = (node is None and bool(pod.spec.node_name)) or (
            ending and (node is None or is_out_of_service(node))
        )
        return [ALL] if stray or pod.status.phase in TERMINAL_PHASES else []

    def is_missed(self, node: str) -> bool:
        """Tell whether pods wait for a deleted node to come back."""
        return node in self._missing

    async def reconcile(self, _key: str) -> float | None:
        """Delete the pods in question."""
        now = self._tick()
        nodes = {node.metadata.name for node in self.nodes}
        strays = {pod.spec.node_name for pod in self.pods if pod.spec.node_name} - nodes
        self._missing = {name: self._missing.get(name, now) for name in strays}
        out_of_service = {node.metadata.name for node in self.nodes if is_out_of_service(node)}
        decided = plan(
            tuple(self.pods), nodes, self._missing, now, keep=self._keep, out_of_service=out_of_service
        )
        for pod in decided.orphans:
            await self._orphan(pod, self._clock())
        for pod in decided.lost:
            await self._fail_and_delete(pod, self._clock(), "node is out of service")
        for pod in decided.surplus:
            await self._writer.delete(pod, grace=0)
        return decided.requeue_after

    async def _orphan(self, pod: core_v1.Pod, now: float) -> None:
        try:
            await self._client.get(core.NODES, Key("", pod.spec.node_name))
        except NotFound:
            pass
        else:
            return
        await self._fail_and_delete(pod, now, "node no longer exists")

    async def _fail_and_delete(self, pod: core_v1.Pod, now: float, why: str) -> None:
        if pod.status.phase not in TERMINAL_PHASES:
            status = disruption_status(pod, "DeletionByPodGC", message=f"PodGC: {why}", now=now)
            patch = {"metadata": {"uid": pod.metadata.uid}, "status": {**status, "phase": "Failed"}}
            try:
                pod = await self._writer.patch(
                    key_of(pod), patch, kind="application/strategic-merge-patch+json", subresource="status"
                )
            except (NotFound, Conflict):
                return
            except (Invalid, RequestEntityTooLarge):
                # Its node wrote the status: that must keep neither this pod, with its tokens, nor those after it.
                pass
        await self._writer.delete(pod, grace=0)


def build(context: ControllerContext) -> Controller[str]:
    """Return the controller."""
    logic = PodGcReconciler(context)
    controller = Controller("pod-gc", logic)

    def node_changed(_old: core_v1.Node | None, new: core_v1.Node | None) -> None:
        if new is None or is_out_of_service(new) or logic.is_missed(new.metadata.name):
            controller.gather(ALL, len(logic.pods))

    controller.watch(logic.pods, logic.keys_of_pod, size=lambda _key: len(logic.pods))
    controller.wait_for(logic.nodes)
    logic.nodes.subscribe(node_changed)
    return controller
