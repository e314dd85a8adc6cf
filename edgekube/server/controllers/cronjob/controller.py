"""Creates Jobs on the schedule of each CronJob, like Kubernetes' pkg/controller/cronjob."""

from dataclasses import replace
from datetime import datetime
from functools import partial

from edgekube.api import cron
from edgekube.api.edge.offline_pods import pinned_node
from edgekube.api.errors import AlreadyExists, StatusError
from edgekube.api.kinds import batch_v1 as batch
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.resource import Key, key_of
from edgekube.api.types import batch_v1, meta_v1
from edgekube.client.control.index import Index
from edgekube.client.control.reconcile import Controller, TerminalError
from edgekube.client.control.writer import ObjectWriter
from edgekube.lib.time_zone import local_time_zone
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.controller_refs import (
    controller_reference,
    is_controlled_by,
    owner_keys,
    owner_or_namespace,
)
from edgekube.server.controllers.cronjob.plan import Plan, plan, with_started_job
from edgekube.server.controllers.nodes.health import is_node_ready
from edgekube.server.controllers.pod_creation import reporting_refusal

KIND = "CronJob"
SCHEDULED_TIMESTAMP = "batch.kubernetes.io/cronjob-scheduled-timestamp"
WORKERS = 2
NODE_NOT_READY_RETRY_SECONDS = 20.0
"""The retry interval for a due CronJob while the node that it is pinned to is not ready."""
MAX_WAIT_SECONDS = 60.0
"""The longest delay between reconciles. Schedules follow the wall clock, which may be set during a wait."""


class CronJobReconciler:
    """Creates each CronJob's Jobs on schedule and deletes finished Jobs that exceed the history limits."""

    def __init__(self, context: ControllerContext) -> None:
        self.cron_jobs = context.informers.of(batch.CRON_JOBS)
        self.jobs = context.informers.of(batch.JOBS)
        self.nodes = context.informers.of(NODES)
        self._writer = ObjectWriter(context.client, self.cron_jobs)
        self._job_writer = ObjectWriter(context.client, self.jobs)
        self._clock = context.clock
        self._events = context.events.recorder("cronjob-controller")
        self._by_owner = Index(self.jobs, owner_or_namespace)

    async def reconcile(self, key: Key) -> float | None:
        """Create a CronJob's Job if its scheduled time has come, and delete old finished Jobs."""
        owner = self.cron_jobs.get(key)
        if owner is None:
            return None
        planned = plan(owner, self._by_owner.of(owner.metadata.uid), self._clock(), local=local_time_zone())
        if planned.start is not None and (node := self._unready_pinned_node(owner)):
            # Jobs would pile up and all run when the node reconnects. Only the latest is created at that
            # point.
            self._events.normal(
                owner, "PinnedNodeNotReady", f"No Job is created until node {node} is ready again"
            )
            planned = replace(
                planned, start=None, replace=(), events=(), requeue_after=NODE_NOT_READY_RETRY_SECONDS
            )
        for event in planned.events:
            self._events.record(owner, event)
        for job in (*planned.delete_finished, *planned.replace):
            if await self._job_writer.delete(job, propagation="Background"):
                self._events.normal(owner, "SuccessfulDelete", f"Deleted job: {job.metadata.name}")
        await self._start(owner, planned)
        return None if planned.requeue_after is None else min(planned.requeue_after, MAX_WAIT_SECONDS)

    def _unready_pinned_node(self, owner: batch_v1.CronJob) -> str:
        """Return the name of the only node that can run a CronJob's pods, if that node is not ready.

        Return "" if the node is ready or does not exist, or if the pods are not restricted to one node.
        """
        job = owner.spec.job_template.spec
        node = self.nodes.get(Key("", pinned_node(job.template.spec))) if job else None
        return node.metadata.name if node and not is_node_ready(node) else ""

    async def _start(self, owner: batch_v1.CronJob, planned: Plan) -> None:
        """Create the Job for a scheduled run if one must start, and write the CronJob's status."""
        status = planned.status
        if planned.start is not None:
            try:
                async with reporting_refusal(partial(self._report_create_failure, owner, status)):
                    job = await self._job_writer.create(_new_job(owner, planned.start))
                self._events.normal(owner, "SuccessfulCreate", f"Created job: {job.metadata.name}")
            except AlreadyExists:
                # Either the cache is stale, or a Job with a different owner has this name.
                name = Key(owner.metadata.namespace, cron.job_name(owner.metadata.name, planned.start))
                existing = await self._job_writer.get_live(name)
                if existing is None or not is_controlled_by(existing, owner):
                    raise
                job = existing
            status = with_started_job(status, job, planned.start)
        await self._writer.update_status(owner, status)

    async def _report_create_failure(
        self, owner: batch_v1.CronJob, status: batch_v1.CronJobStatus, error: StatusError
    ) -> None:
        self._events.warning(owner, "FailedCreate", f"Error creating job: {error}")
        await self._writer.update_status(owner, status)


def _new_job(owner: batch_v1.CronJob, due: float) -> batch_v1.Job:
    template = owner.spec.job_template
    if template.spec is None:
        raise TerminalError(f"CronJob {owner.metadata.name} has no spec.jobTemplate.spec")
    meta = template.metadata or meta_v1.ObjectMeta()
    zone = cron.parse(owner.spec.schedule, owner.spec.time_zone, local=local_time_zone()).zone
    when = datetime.fromtimestamp(due, zone).isoformat().replace("+00:00", "Z")
    return batch_v1.Job(
        metadata=meta_v1.ObjectMeta(
            name=cron.job_name(owner.metadata.name, due),
            namespace=owner.metadata.namespace,
            labels=meta.labels,
            annotations={**meta.annotations, SCHEDULED_TIMESTAMP: when},
            owner_references=(controller_reference(owner),),
        ),
        spec=template.spec,
    )


def build(context: ControllerContext) -> Controller[Key]:
    """Create the CronJob controller."""
    reconciler = CronJobReconciler(context)
    controller = Controller("cronjob", reconciler, workers=WORKERS)
    controller.watch(reconciler.cron_jobs, lambda cron_job: [key_of(cron_job)])
    controller.watch(reconciler.jobs, partial(owner_keys, kind=KIND))
    controller.wait_for(reconciler.nodes)
    return controller
