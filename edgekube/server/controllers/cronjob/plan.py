"""Decides which Jobs a CronJob creates and deletes, and computes its new status.

The functions in this module do no I/O.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, tzinfo
from itertools import islice

from msgspec import structs

from edgekube.api import cron
from edgekube.api.types import batch_v1, core_v1
from edgekube.client.control.events import NORMAL, WARNING, EventToRecord
from edgekube.lib.clock import format_time, parse_time

REQUEUE_SLACK_SECONDS = 0.1
"""Added to the delay until the next run, so that the controller never wakes up too early."""
TOO_MANY_MISSED = 100
"""A warning is recorded if more than this number of runs were missed."""
MAX_CLOCK_SKEW_SECONDS = 3600.0
"""If `lastScheduleTime` is further in the future than this, the clock was wrong and the value is ignored."""
DEFAULT_HISTORY_LIMITS = {"Complete": 3, "Failed": 1}
"""The number of finished Jobs of each outcome to keep if the spec sets no limit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The changes for one CronJob. They are applied in the order: events, deletions, new Job, status."""

    status: batch_v1.CronJobStatus
    events: tuple[EventToRecord, ...] = ()
    delete_finished: tuple[batch_v1.Job, ...] = ()
    replace: tuple[batch_v1.Job, ...] = ()
    start: float | None = None
    """The scheduled time of the Job to create, in Unix seconds, or None if no Job is due."""
    requeue_after: float | None = None


def plan(owner: batch_v1.CronJob, jobs: Sequence[batch_v1.Job], now: float, *, local: tzinfo = UTC) -> Plan:
    """Decide which Jobs a CronJob must create and delete now.

    Args:
        owner: The CronJob.
        jobs: The Jobs that it controls.
        now: The current time in Unix seconds.
        local: The time zone to use if the CronJob does not set `spec.timeZone`.
    """
    planned = Plan(
        status=_status(owner, jobs),
        events=tuple(_events_of_active_jobs(owner, jobs)),
        delete_finished=_jobs_over_history_limit(owner, jobs),
    )
    if owner.metadata.deletion_timestamp or owner.spec.suspend:
        return planned
    try:
        schedule = cron.parse(owner.spec.schedule, owner.spec.time_zone, local=local)
    except cron.CronError as error:
        reason = "UnknownTimeZone" if isinstance(error, cron.UnknownTimeZone) else "UnparseableSchedule"
        return _with_event(planned, WARNING, reason, f"invalid schedule: {owner.spec.schedule}: {error}")
    earliest = _earliest(owner, now)
    next_run = schedule.next(now)
    planned = replace(
        planned, requeue_after=None if next_run is None else next_run - now + REQUEUE_SLACK_SECONDS
    )
    due = schedule.latest(earliest, now)
    if due is None:
        return planned
    if _has_missed_many(schedule, earliest, now):
        planned = _with_event(planned, WARNING, "TooManyMissedTimes", TOO_MANY_MISSED_MESSAGE)
    return _plan_run(owner, jobs, due, now=now, planned=planned)


TOO_MANY_MISSED_MESSAGE = (
    "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew"
)


def finished_condition(job: batch_v1.Job) -> str:
    """Return "Complete" or "Failed" for a finished Job, or "" for an unfinished one."""
    return next(
        (c.type for c in job.status.conditions if c.type in DEFAULT_HISTORY_LIMITS and c.status == "True"), ""
    )


def with_started_job(status: batch_v1.CronJobStatus, job: batch_v1.Job, due: float) -> batch_v1.CronJobStatus:
    """Return a CronJob's status updated for a Job that has just been created.

    Args:
        status: The status before the Job was created.
        job: The new Job.
        due: The Job's scheduled time, in Unix seconds.
    """
    active = status.active
    if all(ref.uid != job.metadata.uid for ref in active):
        active = (*active, _reference(job))
    return structs.replace(status, active=active, last_schedule_time=format_time(due))


def _plan_run(
    owner: batch_v1.CronJob, jobs: Sequence[batch_v1.Job], due: float, *, now: float, planned: Plan
) -> Plan:
    """Return `planned` with a new Job added for the run that is scheduled at Unix time `due`.

    No Job is added if it already exists, or if the CronJob's deadline or concurrency policy forbids it.
    """
    deadline = owner.spec.starting_deadline_seconds
    policy = owner.spec.concurrency_policy
    running = [job for job in jobs if not finished_condition(job) and not job.metadata.deletion_timestamp]
    existing = next(
        (job for job in jobs if job.metadata.name == cron.job_name(owner.metadata.name, due)), None
    )
    if existing is not None:
        # The server stopped after creating the Job and before writing the status.
        return replace(
            planned,
            status=with_started_job(planned.status, existing, due)
            if existing in running
            else structs.replace(planned.status, last_schedule_time=format_time(due)),
        )
    if deadline is not None and due + deadline < now:
        missed = f"Missed scheduled time to start a job: {format_time(due)}"
        return _with_event(planned, WARNING, "MissSchedule", missed)
    if policy == "Forbid" and planned.status.active:
        return _with_event(
            planned,
            NORMAL,
            "JobAlreadyActive",
            "Not starting job because prior execution is running and concurrency policy is Forbid",
        )
    stop = tuple(running) if policy == "Replace" else ()
    return replace(planned, start=due, replace=stop)


def _earliest(owner: batch_v1.CronJob, now: float) -> float:
    """Return the Unix time from which to search for a CronJob's scheduled runs.

    This is the time of its last scheduled run or of its creation, but at most `startingDeadlineSeconds` ago.
    """
    last = parse_time(owner.status.last_schedule_time) or parse_time(owner.metadata.creation_timestamp)
    if last > now + MAX_CLOCK_SKEW_SECONDS:
        # Go back one minute so that the current run is due. Starting it overwrites the wrong time.
        last = now - 60
    deadline = owner.spec.starting_deadline_seconds
    return last if deadline is None else max(last, now - deadline)


def _has_missed_many(schedule: cron.Schedule, after: float, until: float) -> bool:
    def missed() -> Iterator[float]:
        at = schedule.next(after)
        while at is not None and at <= until:
            yield at
            at = schedule.next(at)

    return sum(1 for _ in islice(missed(), TOO_MANY_MISSED + 1)) > TOO_MANY_MISSED


def _status(owner: batch_v1.CronJob, jobs: Sequence[batch_v1.Job]) -> batch_v1.CronJobStatus:
    running = {job.metadata.uid: _reference(job) for job in jobs if not finished_condition(job)}
    known = tuple(ref for ref in owner.status.active if ref.uid in running)
    uids = {ref.uid for ref in known}
    finished = [job.status.completion_time for job in jobs if finished_condition(job) == "Complete"]
    return batch_v1.CronJobStatus(
        active=(*known, *(ref for uid, ref in running.items() if uid not in uids)),
        last_schedule_time=owner.status.last_schedule_time,
        last_successful_time=max([owner.status.last_successful_time, *finished], key=parse_time),
    )


def _events_of_active_jobs(owner: batch_v1.CronJob, jobs: Sequence[batch_v1.Job]) -> Iterator[EventToRecord]:
    by_uid = {job.metadata.uid: job for job in jobs}
    for ref in owner.status.active:
        job = by_uid.get(ref.uid)
        if job is None:
            yield EventToRecord(NORMAL, "MissingJob", f"Active job went missing: {ref.name}")
        elif outcome := finished_condition(job):
            yield EventToRecord(
                NORMAL, "SawCompletedJob", f"Saw completed job: {ref.name}, condition: {outcome}"
            )


def _jobs_over_history_limit(
    owner: batch_v1.CronJob, jobs: Sequence[batch_v1.Job]
) -> tuple[batch_v1.Job, ...]:
    """Return a CronJob's finished Jobs that exceed its history limits, oldest first."""
    spec = owner.spec
    limits = {"Complete": spec.successful_jobs_history_limit, "Failed": spec.failed_jobs_history_limit}
    surplus: list[batch_v1.Job] = []
    for outcome, limit in limits.items():
        finished = [
            job for job in jobs if finished_condition(job) == outcome and not job.metadata.deletion_timestamp
        ]
        finished.sort(key=lambda job: (parse_time(job.status.start_time), job.metadata.name))
        surplus += finished[
            : max(0, len(finished) - (DEFAULT_HISTORY_LIMITS[outcome] if limit is None else limit))
        ]
    if limits["Complete"] == 0:
        # The Job is the only record of its success until the status is written, which may fail.
        return tuple(
            job for job in surplus if job.status.completion_time <= owner.status.last_successful_time
        )
    return tuple(surplus)


def _reference(job: batch_v1.Job) -> core_v1.ObjectReference:
    meta = job.metadata
    return core_v1.ObjectReference(
        api_version=job.api_version,
        kind=job.kind,
        namespace=meta.namespace,
        name=meta.name,
        uid=meta.uid,
        resource_version=meta.resource_version,
    )


def _with_event(planned: Plan, type_: str, reason: str, message: str) -> Plan:
    return replace(planned, events=(*planned.events, EventToRecord(type_, reason, message)))
