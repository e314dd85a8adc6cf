"""Plan of a CronJob: the Job to create, Jobs to delete, and the new status. Pure."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, tzinfo
from itertools import islice

from edgekube.api import cron
from edgekube.api.types import batch_v1, core_v1
from edgekube.control.events import NORMAL, WARNING, EventToRecord
from edgekube.lib.clock import format_time, parse_time

REQUEUE_SLACK_SECONDS = 0.1
"""Added to the wait for the next run, so that its time has surely come."""
TOO_MANY_MISSED = 100
"""Missed runs above which a warning is recorded."""
MAX_CLOCK_SKEW_SECONDS = 3600.0
"""A lastScheduleTime further ahead was written under a wrong clock and is ignored."""
DEFAULT_HISTORY_LIMITS = {"Complete": 3, "Failed": 1}
"""Finished Jobs to keep if the spec sets no limit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Writes for one CronJob, in this order: events, deletions, the new Job, the status."""

    status: batch_v1.CronJobStatus
    events: tuple[EventToRecord, ...] = ()
    delete_finished: tuple[batch_v1.Job, ...] = ()
    replace: tuple[batch_v1.Job, ...] = ()
    start: float | None = None
    """Scheduled time of the Job to create (Unix seconds)."""
    requeue_after: float | None = None


def plan(owner: batch_v1.CronJob, jobs: Sequence[batch_v1.Job], now: float, *, local: tzinfo = UTC) -> Plan:
    """Plan the next step for a CronJob that controls `jobs`; `local` is the zone of one without timeZone."""
    done = Plan(
        status=_status(owner, jobs),
        events=tuple(_events_of_active_jobs(owner, jobs)),
        delete_finished=_jobs_over_history_limit(owner, jobs),
    )
    if owner.metadata.deletion_timestamp or owner.spec.suspend:
        return done
    try:
        schedule = cron.parse(owner.spec.schedule, owner.spec.time_zone, local=local)
    except cron.CronError as error:
        reason = "UnknownTimeZone" if "time zone" in str(error) else "UnparseableSchedule"
        return _with_event(done, WARNING, reason, f"invalid schedule: {owner.spec.schedule}: {error}")
    earliest = _earliest(owner, now)
    following = schedule.next(now)
    done = replace(done, requeue_after=None if following is None else following - now + REQUEUE_SLACK_SECONDS)
    due = schedule.latest(earliest, now)
    if due is None:
        return done
    if _has_missed_many(schedule, earliest, now):
        done = _with_event(done, WARNING, "TooManyMissedTimes", TOO_MANY_MISSED_MESSAGE)
    return _start(owner, jobs, due, now=now, done=done)


TOO_MANY_MISSED_MESSAGE = (
    "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew"
)


def finished_condition(job: batch_v1.Job) -> str:
    """Return Complete or Failed; "" while the Job runs."""
    return next(
        (c.type for c in job.status.conditions if c.type in DEFAULT_HISTORY_LIMITS and c.status == "True"), ""
    )


def job_name(owner: batch_v1.CronJob, due: float) -> str:
    """Return the name of a run's Job; it is unique to the run, so that no run starts twice."""
    return f"{owner.metadata.name}-{int(due // 60)}"


def with_started_job(status: batch_v1.CronJobStatus, job: batch_v1.Job, due: float) -> batch_v1.CronJobStatus:
    """Return the status after the Job for `due` was created."""
    active = status.active
    if all(ref.uid != job.metadata.uid for ref in active):
        active = (*active, _reference(job))
    return batch_v1.CronJobStatus(
        active=active, last_schedule_time=format_time(due), last_successful_time=status.last_successful_time
    )


def _start(
    owner: batch_v1.CronJob, jobs: Sequence[batch_v1.Job], due: float, *, now: float, done: Plan
) -> Plan:
    deadline = owner.spec.starting_deadline_seconds
    policy = owner.spec.concurrency_policy
    running = [job for job in jobs if not finished_condition(job) and not job.metadata.deletion_timestamp]
    twin = next((job for job in jobs if job.metadata.name == job_name(owner, due)), None)
    if twin is not None:
        # The server stopped after creating the Job and before writing the status.
        return replace(
            done,
            status=with_started_job(done.status, twin, due)
            if twin in running
            else _with_finished_job(done.status, due),
        )
    if deadline is not None and due + deadline < now:
        missed = f"Missed scheduled time to start a job: {format_time(due)}"
        return _with_event(done, WARNING, "MissSchedule", missed)
    if policy == "Forbid" and done.status.active:
        return _with_event(
            done,
            NORMAL,
            "JobAlreadyActive",
            "Not starting job because prior execution is running and concurrency policy is Forbid",
        )
    stop = tuple(running) if policy == "Replace" else ()
    return replace(done, start=due, replace=stop)


def _with_finished_job(status: batch_v1.CronJobStatus, due: float) -> batch_v1.CronJobStatus:
    return batch_v1.CronJobStatus(
        active=status.active,
        last_schedule_time=format_time(due),
        last_successful_time=status.last_successful_time,
    )


def _earliest(owner: batch_v1.CronJob, now: float) -> float:
    """Return the time after which runs count as missed."""
    last = parse_time(owner.status.last_schedule_time) or parse_time(owner.metadata.creation_timestamp)
    if last > now + MAX_CLOCK_SKEW_SECONDS:
        # The run that we woke up for is due: it replaces the wrong time.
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
    ended = [job.status.completion_time for job in jobs if finished_condition(job) == "Complete"]
    return batch_v1.CronJobStatus(
        active=(*known, *(ref for uid, ref in running.items() if uid not in uids)),
        last_schedule_time=owner.status.last_schedule_time,
        last_successful_time=max([owner.status.last_successful_time, *ended], key=parse_time),
    )


def _events_of_active_jobs(owner: batch_v1.CronJob, jobs: Sequence[batch_v1.Job]) -> Iterator[EventToRecord]:
    by_uid = {job.metadata.uid: job for job in jobs}
    for ref in owner.status.active:
        job = by_uid.get(ref.uid)
        if job is None:
            yield EventToRecord(NORMAL, "MissingJob", f"Active job went missing: {ref.name}")
        elif how := finished_condition(job):
            yield EventToRecord(NORMAL, "SawCompletedJob", f"Saw completed job: {ref.name}, condition: {how}")


def _jobs_over_history_limit(
    owner: batch_v1.CronJob, jobs: Sequence[batch_v1.Job]
) -> tuple[batch_v1.Job, ...]:
    """Return finished Jobs over the history limits, oldest first."""
    spec = owner.spec
    limits = {"Complete": spec.successful_jobs_history_limit, "Failed": spec.failed_jobs_history_limit}
    surplus: list[batch_v1.Job] = []
    for how, limit in limits.items():
        ended = [
            job for job in jobs if finished_condition(job) == how and not job.metadata.deletion_timestamp
        ]
        ended.sort(key=lambda job: (parse_time(job.status.start_time), job.metadata.name))
        surplus += ended[: max(0, len(ended) - (DEFAULT_HISTORY_LIMITS[how] if limit is None else limit))]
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


def _with_event(done: Plan, type_: str, reason: str, message: str) -> Plan:
    return replace(done, events=(*done.events, EventToRecord(type_, reason, message)))
