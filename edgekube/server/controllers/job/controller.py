"""Runs the pods of each Job to completion, like Kubernetes' pkg/controller/job."""

import msgspec

from edgekube.api.errors import StatusError
from edgekube.api.helpers.selectors import is_empty
from edgekube.api.kinds import batch_v1 as batch
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.types import batch_v1, core_v1
from edgekube.client.control.index import Index
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter, finalizer_patch
from edgekube.lib.tasks import TaskGroup
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.controller_refs import get_controller_of, is_outside_replica_sets, owner_keys
from edgekube.server.controllers.job.outcome import COMPLETE, FAILED
from edgekube.server.controllers.job.plan import Plan, plan
from edgekube.server.controllers.job.pods import TRACKING_FINALIZER, is_tracked, new_pod
from edgekube.server.controllers.pod_creation import PodControl, create_in_batches

KIND = "Job"
WORKERS = 4
MANAGED_BY = "kubernetes.io/job-controller"

EVENT_REASONS = {"JobSuspended": "Suspended", "JobResumed": "Resumed"}
"""Maps the reason of a new Job condition to the reason of the event that reports it."""


class JobReconciler:
    """Creates and deletes the pods of each Job, and counts those that finish."""

    def __init__(self, context: ControllerContext) -> None:
        self.jobs = context.informers.of(batch.JOBS)
        self.pods = PodControl(context, self.jobs)
        self._writer = ObjectWriter(context.client, self.jobs)
        self._clock = context.clock
        self._times = context.recorded_times()
        self._events = context.events.recorder("job-controller")
        candidates = context.informers.subset(core.PODS, is_outside_replica_sets)
        self._by_job = Index(candidates, lambda pod: owner_keys(pod, KIND))

    async def reconcile(self, key: Key) -> float | None:
        """Update one Job's status, and create or delete its pods as needed."""
        job = self.jobs.get(key)
        await self._finalize_orphans(key, job)
        if job is None or job.spec.managed_by not in {"", MANAGED_BY}:
            return None
        selector = job.spec.selector
        if selector is None or is_empty(selector):
            return None
        pods = await self.pods.claim(job, selector, finalizer=TRACKING_FINALIZER)
        planned = plan(job, pods, self._clock(), parse=self._times.parse)
        await self._write_status(job, planned.status)
        for pod in planned.finalize:
            await self._remove_finalizer(pod)
        await self._apply_plan(job, planned)
        return planned.requeue_after

    async def _finalize_orphans(self, key: Key, job: batch_v1.Job | None) -> None:
        """Remove the tracking finalizer from pods whose Job was deleted, because nothing counts them now."""
        for pod in self._by_job.of(key):
            reference = get_controller_of(pod)
            if is_tracked(pod) and reference and (job is None or job.metadata.uid != reference.uid):
                live = await self._writer.get_live(key)
                if live is None or live.metadata.uid != reference.uid:
                    await self._remove_finalizer(pod)

    async def _apply_plan(self, job: batch_v1.Job, planned: Plan) -> None:
        try:
            async with TaskGroup() as group:
                for pod in planned.delete_uncounted:
                    group.create_task(self._delete_uncounted(job, pod))
                for pod in planned.delete_as_failed:
                    group.create_task(self.pods.delete(job, pod))
            await create_in_batches(
                planned.create,
                lambda wanted: self.pods.create(job, new_pod(job, wanted.index, failures=wanted.failures)),
                owner=job,
                owners=self.jobs,
            )
        except ExceptionGroup as group_error:
            error = group_error.exceptions[0]
            if isinstance(error, StatusError):
                self._events.warning(
                    job, "FailedCreate", f"Error creating: {error}", cause=error.problem_reason
                )
            raise error from group_error

    async def _delete_uncounted(self, job: batch_v1.Job, pod: core_v1.Pod) -> None:
        await self._remove_finalizer(pod)
        await self.pods.delete(job, pod)

    async def _remove_finalizer(self, pod: core_v1.Pod) -> None:
        if not is_tracked(pod):
            return
        await self.pods.writer.patch(key_of(pod), finalizer_patch(pod, TRACKING_FINALIZER, present=False))

    async def _write_status(self, job: batch_v1.Job, status: batch_v1.JobStatus) -> None:
        """Write a Job's status if it has changed, and record events for new conditions."""
        if status == job.status:
            return
        await self._writer.update(msgspec.structs.replace(job, status=status), subresource="status")
        before = {(c.type, c.status) for c in job.status.conditions}
        for condition in status.conditions:
            if (condition.type, condition.status) in before:
                continue
            if condition.type == FAILED:
                self._events.warning(job, condition.reason, condition.message)
            elif condition.reason in EVENT_REASONS or condition.type == COMPLETE:
                reason = EVENT_REASONS.get(condition.reason, "Completed")
                self._events.normal(job, reason, f"Job {reason.lower()}")


def build(context: ControllerContext) -> Controller[Key]:
    """Create the Job controller."""
    reconciler = JobReconciler(context)
    controller = Controller("job", reconciler, workers=WORKERS)
    reconciler.pods.watch(controller, lambda owner: owner.spec.selector)
    return controller
