"""Removes the tracking finalizer from pods that no Job controls anymore (syncOrphanPod in Kubernetes)."""

from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter, finalizer_patch
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.controller_refs import get_controller_of
from edgekube.server.controllers.job.pods import TRACKING_FINALIZER, is_tracked

OTHER_CONTROLLERS = frozenset({"v1", "apps/v1"})
"""The API versions of workloads that can adopt a Job's pod but never remove its tracking finalizer."""


def is_orphan(pod: core_v1.Pod) -> bool:
    """Return whether a pod has the Job tracking finalizer but no controller that would remove it."""
    reference = get_controller_of(pod)
    return is_tracked(pod) and (reference is None or reference.api_version in OTHER_CONTROLLERS)


class OrphanPodReconciler:
    """Removes the tracking finalizer from pods that a Job has orphaned or no longer selects."""

    def __init__(self, context: ControllerContext) -> None:
        self.pods = context.informers.of(core.PODS)
        self._writer = ObjectWriter(context.client, self.pods)

    async def reconcile(self, key: Key) -> float | None:
        """Remove the Job tracking finalizer from one orphaned pod."""
        pod = self.pods.get(key)
        if pod is not None and is_orphan(pod):
            await self._writer.patch(key, finalizer_patch(pod, TRACKING_FINALIZER, present=False))
        return None


def build(context: ControllerContext) -> Controller[Key]:
    """Create the controller that removes the tracking finalizer from orphaned Job pods."""
    reconciler = OrphanPodReconciler(context)
    controller = Controller("job-orphan-pods", reconciler)

    controller.watch(reconciler.pods, lambda pod: [key_of(pod)] if is_orphan(pod) else [])
    return controller
