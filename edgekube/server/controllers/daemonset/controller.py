"""Runs one pod of each DaemonSet on every eligible node, like Kubernetes' pkg/controller/daemon."""

from collections.abc import Callable, Iterable
from functools import partial

from edgekube.api.errors import StatusError
from edgekube.api.helpers.selectors import is_empty
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.types import apps_v1, core_v1
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.lib.tasks import TaskGroup
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.controller_revisions import (
    REVISION_LABEL,
)
from edgekube.server.controllers.daemonset.daemon_pods import new_pod
from edgekube.server.controllers.daemonset.plan import ObservedDaemonSet, Plan, plan, status
from edgekube.server.controllers.daemonset.rollout import at_revision, describe
from edgekube.server.controllers.failed_pods import ReplacementBackoff
from edgekube.server.controllers.pod_creation import PodControl, create_in_batches, reporting_refusal
from edgekube.server.controllers.revisioned_workloads import Postponed, RevisionedWorkloads
from edgekube.server.controllers.rollouts.outcome import outcome_of
from edgekube.server.controllers.rollouts.reconciler import MIN_REQUEUE_SECONDS, earliest
from edgekube.server.controllers.rollouts.recreation import returning_to
from edgekube.server.controllers.rollouts.workload import without_successors

WORKERS = 2
BURST = 250
"""The maximum number of pods that one reconcile creates, and the maximum that it deletes."""
MAX_REPLACE_DELAY_SECONDS = 900.0
"""The longest backoff between replacements of a pod that keeps failing."""


class DaemonSetReconciler:
    """Keeps one pod of each DaemonSet on every eligible node."""

    def __init__(self, context: ControllerContext) -> None:
        self.sets = context.informers.of(apps.DAEMON_SETS)
        self.pods = PodControl(context, self.sets)
        self.nodes = context.informers.of(core.NODES)
        self.workloads = RevisionedWorkloads(context, self.sets, pods=self.pods)
        self._writer = ObjectWriter(context.client, self.sets)
        self._clock = context.clock
        self._times = context.recorded_times()
        self._events = context.events.recorder("daemonset-controller")
        self._backoff = ReplacementBackoff(
            context.tick, lambda pod: pod.spec.node_name, limit=MAX_REPLACE_DELAY_SECONDS
        )

    def all_keys(self) -> Iterable[Key]:
        """Return the keys of all DaemonSets, which are reconciled whenever a node changes."""
        return [key_of(daemon_set) for daemon_set in self.sets]

    async def reconcile(self, key: Key) -> float | None:
        """Create and delete one DaemonSet's pods, and update its status and revisions."""
        owner = self.sets.get(key)
        if owner is None or is_empty(owner.spec.selector):
            self.workloads.rollouts.forget(key)
            return None
        pods = await self.pods.claim(owner, owner.spec.selector)
        returning = self.workloads.rollouts.returning_nodes(owner)
        advanced = await self.workloads.advance(
            owner, pods, describe=partial(describe, nodes=self.nodes, returning=returning)
        )
        if isinstance(advanced, Postponed):
            return advanced.requeue_after
        owner = advanced.prepared.owner
        pods = advanced.pods
        templates = advanced.templates
        directions = advanced.directions

        def revision_on(node: str) -> str:
            return directions.revision_for(node) if directions.rollout else templates.current

        def owner_on(node: str) -> apps_v1.DaemonSet:
            return at_revision(owner, templates, revision_on(node))

        def pod_for(node: str) -> core_v1.Pod:
            pod = advanced.with_contents(new_pod(owner_on(node), node, revision_on(node)))
            return returning_to(pod, node) if node in returning else pod

        observed = ObservedDaemonSet(
            owner=owner,
            nodes=tuple(self.nodes),
            pods=without_successors(pods) if directions.rollout else pods,
            revision_hash=templates.current,
            now=self._clock(),
            parse=self._times.parse,
            held=directions.held,
            outcome=outcome_of(directions.rollout, owner),
            returning_nodes=returning,
            staged_owner=owner_on if directions.rollout else None,
        )
        planned = plan(observed)
        kept = await self.workloads.rollouts.irreplaceable(advanced.workload, planned.outdated[:BURST])
        planned.delete = [pod for pod in planned.delete if pod.metadata.uid not in kept]
        async with reporting_refusal(
            lambda _error: self._writer.update_status(owner, status(observed, advanced.collisions))
        ):
            backoff_delay = await self._apply_plan(owner, planned, pod_for)
        if not planned.has_changes:
            await self._writer.update_status(owner, status(observed, advanced.collisions))
            live = {pod.metadata.labels.get(REVISION_LABEL, "") for pod in pods}
            await self.workloads.truncate(advanced, templates.names(live))
        # The next plan holds the kept pods, and can update other nodes instead.
        replan_delay = MIN_REQUEUE_SECONDS if kept else None
        return earliest(planned.requeue_after, backoff_delay, advanced.requeue_after, replan_delay)

    async def _apply_plan(
        self, owner: apps_v1.DaemonSet, planned: Plan, pod_for: Callable[[str], core_v1.Pod]
    ) -> float | None:
        """Delete and create the DaemonSet pods that `planned` lists. `pod_for` builds the pod for a node.

        Returns:
            The seconds until the next failed pod may be replaced, or None if no failed pod is waiting for its
            backoff to end.
        """
        failed, backoff_delay = self._backoff.take_due(owner, planned.failed)
        for pod in failed:
            description = f"{pod.metadata.namespace}/{pod.metadata.name} on node {pod.spec.node_name}"
            self._events.warning(
                owner, "FailedDaemonPod", f"Found failed daemon pod {description}, will try to kill it"
            )
        try:
            async with TaskGroup() as group:
                for pod in (*planned.delete, *failed)[:BURST]:
                    group.create_task(self.pods.delete(owner, pod))
            await create_in_batches(
                planned.create[:BURST],
                lambda node: self.pods.create(owner, pod_for(node)),
                owner=owner,
                owners=self.sets,
            )
        except ExceptionGroup as group_error:
            error = group_error.exceptions[0]
            if isinstance(error, StatusError):
                self._events.warning(
                    owner, "FailedCreate", f"Error creating: {error}", cause=error.problem_reason
                )
            raise error from group_error
        return backoff_delay


def build(context: ControllerContext) -> Controller[Key]:
    """Create the DaemonSet controller."""
    reconciler = DaemonSetReconciler(context)
    controller = Controller("daemonset", reconciler, workers=WORKERS)
    reconciler.pods.watch(controller, lambda owner: owner.spec.selector)
    controller.watch(
        reconciler.nodes, lambda _node: reconciler.all_keys(), size=lambda _key: len(reconciler.nodes)
    )
    reconciler.workloads.watch(controller)
    return controller
