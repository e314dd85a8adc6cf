"""Marks the pods of a NotReady node as not Ready.

The rule itself is defined in `edgekube.api.edge.pod_readiness`.
"""

from collections.abc import Iterable

from edgekube.api.edge.pod_readiness import outage_of, status_on_node
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.client.control.index import node_of
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter, guarded_patch
from edgekube.server.controllers.context import ControllerContext

WORKERS = 64
"""Concurrent writes share one commit, which saves time and flash writes when a whole site goes offline."""


class PodReadinessReconciler:
    """Sets the Ready condition of a pod to False while its node is NotReady."""

    def __init__(self, context: ControllerContext) -> None:
        self.pods = context.informers.of(core.PODS)
        self.nodes = context.informers.of(core.NODES)
        self._pods_on = context.informers.index(core.PODS, node_of)
        self._writer = ObjectWriter(context.client, self.pods)

    def keys_of_pod(self, pod: core_v1.Pod) -> Iterable[Key]:
        """Return the pod's key if its node is NotReady."""
        return [key_of(pod)] if outage_of(self._node_of(pod)) else []

    def keys_of_node(self, node: core_v1.Node) -> Iterable[Key]:
        """Return the keys of the node's pods if the node is NotReady."""
        return map(key_of, self._pods_on.of(node.metadata.name)) if outage_of(node) else []

    async def reconcile(self, key: Key) -> float | None:
        """Mark one pod as not Ready if it is Ready and its node is not."""
        pod = self.pods.get(key)
        if pod is None:
            return None
        status = status_on_node(pod.status, self._node_of(pod))
        if status is not pod.status:
            patch = guarded_patch(pod) | {"status": {"conditions": status.conditions}}
            await self._writer.patch(key, patch, subresource="status")
        return None

    def _node_of(self, pod: core_v1.Pod) -> core_v1.Node | None:
        return self.nodes.get(Key("", pod.spec.node_name))


def build(context: ControllerContext) -> Controller[Key]:
    """Create the controller that marks the pods of NotReady nodes as not Ready."""
    reconciler = PodReadinessReconciler(context)
    controller = Controller("pod-readiness", reconciler, workers=WORKERS)
    controller.watch(reconciler.pods, reconciler.keys_of_pod)
    controller.watch(reconciler.nodes, reconciler.keys_of_node)
    return controller
