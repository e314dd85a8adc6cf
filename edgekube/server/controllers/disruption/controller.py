"""Writes the status of PodDisruptionBudgets, like Kubernetes' pkg/controller/disruption.

The Eviction API uses this status to decide whether a pod can be evicted.
"""

from collections.abc import Iterable, Sequence

import msgspec

from edgekube.api.helpers.mirror_pods import is_mirror_pod
from edgekube.api.helpers.selectors import matches
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import policy_v1 as policy
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, policy_v1
from edgekube.client.control.index import Index, namespace_of
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.disruption.expected_scale import ExpectedScale, ScaleFinder, UnknownScale
from edgekube.server.controllers.disruption.plan import desired_healthy, needs_scale, plan, with_sync_failed

UNMANAGED = (
    "Pods selected by this PodDisruptionBudget (selector: {selector}) were found to be "
    "unmanaged. As a result, the status of the PDB cannot be calculated correctly, which may "
    'result in undefined behavior. To account for these pods please set ".spec.minAvailable" '
    "field of the PDB to an integer value."
)


class DisruptionReconciler:
    """Writes the status of each PodDisruptionBudget."""

    def __init__(self, context: ControllerContext) -> None:
        self.budgets = context.informers.of(policy.POD_DISRUPTION_BUDGETS)
        self.pods = context.informers.of(core.PODS)
        self.owners = ScaleFinder(context)
        self._by_namespace = context.informers.index(core.PODS, namespace_of)
        self._budgets = Index(self.budgets, namespace_of)
        self._writer = ObjectWriter(context.client, self.budgets)
        self._events = context.events.recorder("controllermanager")
        self._clock = context.clock
        self._times = context.recorded_times()

    def keys_of_pod(self, pod: core_v1.Pod) -> Iterable[Key]:
        """Return the keys of the PodDisruptionBudgets that select a pod."""
        budgets = self._budgets.of(pod.metadata.namespace)
        return [key_of(b) for b in budgets if matches(b.spec.selector, pod.metadata.labels)]

    async def reconcile(self, key: Key) -> float | None:
        """Update the status of one PodDisruptionBudget."""
        budget = self.budgets.get(key)
        if budget is None or budget.metadata.deletion_timestamp:
            return None
        selector = budget.spec.selector
        pods = [
            p
            for p in self._by_namespace.of(key.namespace)
            if matches(selector, p.metadata.labels) and not is_mirror_pod(p)
        ]
        if not pods:
            self._events.normal(budget, "NoPods", "No matching pods found")
        try:
            expected = await self._expected_scale(budget, pods)
        except UnknownScale as error:
            cause = str(error)
            message = f"Failed to calculate the number of expected pods: {cause}"
            self._events.warning(budget, "CalculateExpectedPodCountFailed", message)
            await self._writer.update_status(budget, with_sync_failed(budget, cause, now=self._clock()))
            return 60.0
        target = desired_healthy(budget.spec, pods=len(pods), scale=expected.scale)
        planned = plan(budget, pods, target, now=self._clock(), parse=self._times.parse)
        for pod in planned.not_deleted:
            message = f"Pod was expected by PDB {key.namespace}/{key.name} to be deleted but it wasn't"
            self._events.warning(pod, "NotDeleted", message)
        await self._writer.update_status(budget, planned.status)
        return planned.requeue_after

    async def _expected_scale(
        self, budget: policy_v1.PodDisruptionBudget, pods: Sequence[core_v1.Pod]
    ) -> ExpectedScale:
        if not needs_scale(budget.spec):
            return ExpectedScale(0, ())
        expected = await self.owners.expected_scale(pods)
        if expected.unmanaged:
            selector = msgspec.json.encode(budget.spec.selector).decode()
            self._events.warning(budget, "UnmanagedPods", UNMANAGED.format(selector=selector))
        return expected


def build(context: ControllerContext) -> Controller[Key]:
    """Create the disruption controller."""
    reconciler = DisruptionReconciler(context)
    controller = Controller("disruption", reconciler)
    controller.watch(reconciler.budgets, lambda budget: [key_of(budget)])
    pods_in = context.informers.index(core.PODS, namespace_of)
    controller.watch(reconciler.pods, reconciler.keys_of_pod, size=lambda key: pods_in.count(key.namespace))
    for cache in reconciler.owners.caches:
        controller.wait_for(cache)
    return controller
