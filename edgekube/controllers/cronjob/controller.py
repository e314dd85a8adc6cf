"""CronJob controller (pkg/controller/cronjob)."""

from collections.abc import Iterable
from dataclasses import replace
from datetime import datetime, tzinfo
from functools import partial

import msgspec

from edgekube.api import cron
from edgekube.api.edge.offline_pods import pinned_node
from edgekube.api.errors import AlreadyExists, StatusError
from edgekube.api.kinds import batch_v1 as batch
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.resource import Key, key_of
from edgekube.api.types import batch_v1, meta_v1
from edgekube.control.index import Index
from edgekube.control.reconcile import Controller, TerminalError
from edgekube.control.writer import ObjectWriter
from edgekube.controllers.context import ControllerContext
from edgekube.controllers.controller_refs import (
    controller_reference,
    is_controlled_by,
    owner_keys,
    owner_or_namespace,
)
from edgekube.controllers.cronjob.plan import Plan, job_name, plan, with_started_job
from edgekube.controllers.nodes.health import is_node_ready
from edgekube.controllers.pod_creation import reporting_refusal

KIND = "CronJob"
SCHEDULED_TIMESTAMP = "batch.kubernetes.io/cronjob-scheduled-timestamp"
WORKERS = 2
ABSENT_SECONDS = 20.0
MAX_WAIT_SECONDS = 60.0
"""Schedules are of the wall clock, which may be set while we wait."""


class CronJobReconciler:
    """Creates each CronJob's Jobs on schedule and deletes finished ones over the history limits."""

    def __init__(self, context: ControllerContext) -> None:
        self.cron_jobs = context.informers.of(batch.CRON_JOBS)
        self.jobs = context.informers.of(batch.JOBS)
        self.nodes = context.informers.of(NODES)
        self._writer = ObjectWriter(context.client, self.cron_jobs)
        self._job_writer = ObjectWriter(context.client, self.jobs)
        self._clock = context.clock
        self._zone = context.options.time_zone
        self._events = context.events.recorder("cronjob-controller")
        self._by_owner = Index(self.jobs, owner_or_namespace)

    async def reconcile(self, key: Key) -> float | None:
        """Create the Job that is due, and clean up finished ones."""
        owner = self.cron_jobs.get(key)
        if owner is None:
            return None
        decided = plan(owner, self._by_owner.of(owner.metadata.uid), self._clock(), local=self._zone)
        if decided.start is not None and (node := self._absent_node(owner)):
            # Its Jobs would pile up, and all run at its return. It gets the last one then.
            self._events.normal(owner, "NodeAway", f"No Job is created until node {node} is ready again")
            decided = replace(decided, start=None, replace=(), events=(), requeue_after=ABSENT_SECONDS)
        for event in decided.events:
            self._events.record(owner, event)
        for job in (*decided.delete_finished, *decided.replace):
            if await self._job_writer.delete(job, propagation="Background"):
                self._events.normal(owner, "SuccessfulDelete", f"Deleted job: {job.metadata.name}")
        await self._start(owner, decided)
        return None if decided.requeue_after is None else min(decided.requeue_after, MAX_WAIT_SECONDS)

    def _absent_node(self, owner: batch_v1.CronJob) -> str:
        """Return the node that a CronJob is pinned to, if that is not ready."""
        job = owner.spec.job_template.spec
        node = self.nodes.get(Key("", pinned_node(job.template.spec))) if job else None
        return node.metadata.name if node and not is_node_ready(node) else ""

    async def _start(self, owner: batch_v1.CronJob, decided: Plan) -> None:
        status = decided.status
        if decided.start is not None:
            try:
                async with reporting_refusal(partial(self._refused, owner, status)):
                    job = await self._job_writer.create(_job(owner, decided.start, local=self._zone))
                self._events.normal(owner, "SuccessfulCreate", f"Created job: {job.metadata.name}")
            except AlreadyExists:
                # The cache is stale, or another owner's Job has the name.
                name = Key(owner.metadata.namespace, job_name(owner, decided.start))
                found = await self._job_writer.get_live(name)
                if found is None or not is_controlled_by(found, owner):
                    raise
                job = found
            status = with_started_job(status, job, decided.start)
        await self._write(owner, status)

    async def _refused(
        self, owner: batch_v1.CronJob, status: batch_v1.CronJobStatus, error: StatusError
    ) -> None:
        self._events.warning(owner, "FailedCreate", f"Error creating job: {error}")
        await self._write(owner, status)

    async def _write(self, owner: batch_v1.CronJob, status: batch_v1.CronJobStatus) -> None:
        if status != owner.status:
            await self._writer.update(msgspec.structs.replace(owner, status=status), subresource="status")


def _job(owner: batch_v1.CronJob, due: float, *, local: tzinfo) -> batch_v1.Job:
    template = owner.spec.job_template
    if template.spec is None:
        raise TerminalError(f"{owner.metadata.name}: no spec.jobTemplate.spec")
    meta = template.metadata or meta_v1.ObjectMeta()
    zone = cron.parse(owner.spec.schedule, owner.spec.time_zone, local=local).zone
    when = datetime.fromtimestamp(due, zone).isoformat().replace("+00:00", "Z")
    return batch_v1.Job(
        metadata=meta_v1.ObjectMeta(
            name=job_name(owner, due),
            namespace=owner.metadata.namespace,
            labels=meta.labels,
            annotations={**meta.annotations, SCHEDULED_TIMESTAMP: when},
            owner_references=(controller_reference(owner),),
        ),
        spec=template.spec,
    )


def _owner(job: batch_v1.Job) -> Iterable[Key]:
    return owner_keys(job, KIND)


def build(context: ControllerContext) -> Controller[Key]:
    """Return the controller."""
    logic = CronJobReconciler(context)
    controller = Controller("cronjob", logic, workers=WORKERS)
    controller.watch(logic.cron_jobs, lambda cron_job: [key_of(cron_job)])
    controller.watch(logic.jobs, _owner)
    controller.wait_for(logic.nodes)
    return controller
