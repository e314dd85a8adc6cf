"""Deletes finished Jobs when their `ttlSecondsAfterFinished` has passed."""

from edgekube.api.kinds import batch_v1 as batch
from edgekube.api.resource import Key, key_of
from edgekube.api.types import batch_v1
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.lib.clock import ParseTime, parse_time
from edgekube.server.controllers.context import ControllerContext

FINISHED_CONDITIONS = frozenset({"Complete", "Failed"})


def expiration_time(job: batch_v1.Job, parse: ParseTime = parse_time) -> float | None:
    """Return the Unix time at which to delete a Job, or None if it is unfinished or has no TTL."""
    ttl = job.spec.ttl_seconds_after_finished
    if ttl is None or job.metadata.deletion_timestamp:
        return None
    for condition in job.status.conditions:
        if condition.type in FINISHED_CONDITIONS and condition.status == "True":
            return parse(condition.last_transition_time) + ttl
    return None


class TtlAfterFinishedReconciler:
    """Deletes Jobs whose TTL has expired."""

    def __init__(self, context: ControllerContext) -> None:
        self.jobs = context.informers.of(batch.JOBS)
        self._writer = ObjectWriter(context.client, self.jobs)
        self._clock = context.clock
        self._times = context.recorded_times()

    async def reconcile(self, key: Key) -> float | None:
        """Delete the Job and its pods if its TTL has expired."""
        job = self.jobs.get(key)
        due = None if job is None else expiration_time(job, self._times.parse)
        if job is None or due is None:
            return None
        if due <= self._clock():
            # Check the live Job before deleting it, because its TTL may just have been raised.
            job = await self._writer.get_live(key)
            due = None if job is None else expiration_time(job, self._times.parse)
            if job is None or due is None:
                return None
            if due <= self._clock():
                await self._writer.delete(job, propagation="Foreground")
                return None
        return due - self._clock()


def build(context: ControllerContext) -> Controller[Key]:
    """Create the controller that deletes finished Jobs after their TTL."""
    reconciler = TtlAfterFinishedReconciler(context)
    controller = Controller("ttl-after-finished", reconciler)
    controller.watch(reconciler.jobs, lambda job: [key_of(job)] if expiration_time(job) is not None else [])
    return controller
