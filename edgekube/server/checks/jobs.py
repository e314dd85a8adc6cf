"""Checks that Jobs end, and that CronJobs start their runs. The functions in this module do no I/O."""

from collections.abc import Iterator

from edgekube.api import cron
from edgekube.api.edge.offline_pods import pinned_node
from edgekube.api.kinds.batch_v1 import JOBS
from edgekube.api.types import batch_v1
from edgekube.client.control.events import subject_of
from edgekube.lib.clock import format_time, parse_time
from edgekube.lib.problems import Problem, Subject
from edgekube.server.checks.cluster import Cluster
from edgekube.server.controllers.controller_refs import is_controlled_by
from edgekube.server.health.cron_failures import MAX_OVERLAP_SECONDS

MAX_BLOCKED_RUNS = 10
"""The number of runs that an active Job may prevent with `concurrencyPolicy: Forbid`."""
SLOWDOWN_FACTOR = 3
"""A run may take this many times as long as the longest successful run in the CronJob's history."""
MAX_JOB_SECONDS = 6 * 3600.0
"""The time that a Job may take if neither a deadline nor an earlier run shows what is normal."""


def check_job(job: batch_v1.Job, cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if a Job without a CronJob does not end."""
    is_scheduled = any(each.kind == "CronJob" for each in job.metadata.owner_references)
    if not is_scheduled and _is_open_ended(job) and cluster.now() - _started_at(job) > MAX_JOB_SECONDS:
        yield _long_run(job, subject_of(job))


def check_cron_job(owner: batch_v1.CronJob, cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if a run is overdue or takes unusually long."""
    spec = owner.spec
    if spec.suspend:
        return
    subject = subject_of(owner)
    try:
        schedule = cron.parse(spec.schedule, spec.time_zone, local=cluster.time_zone)
    except cron.CronError as error:
        yield Problem(reason="CronJobNotRunning", message=f"The schedule is invalid: {error}")
        return
    last = parse_time(owner.status.last_schedule_time or owner.metadata.creation_timestamp)
    if (due := schedule.next(last)) is None:
        return
    # The last run can be just before the next one if the schedule was changed.
    interval = max(due - last, (schedule.next(due) or due) - due)
    slow = next(_slow_jobs(owner, cluster, interval=interval), None)
    blocking = owner.status.active if spec.concurrency_policy == "Forbid" else ()
    # A run that is just starting must not count, or a frequent CronJob could be overdue at every check.
    allowed = 5.0
    if blocking and not (slow and owner.status.last_successful_time):
        allowed = min(MAX_OVERLAP_SECONDS, MAX_BLOCKED_RUNS * interval)
    causes = [subject] if blocking or slow else []
    if spec.job_template.spec and (node := pinned_node(spec.job_template.spec.template.spec)):
        causes.append(Subject.node(node))
    if cluster.now() - due >= allowed:
        job = blocking[0].name if blocking else ""
        cause = f"Job {job} is still active." if job else cluster.last_warning(owner, "FailedCreate")
        yield Problem(
            reason="CronJobNotRunning",
            message=f"The run at {format_time(due)} has not started. {cause}".strip(),
            variant="Blocked" if job else "",
            values={"job": job},
            caused_by=tuple(causes),
        )
    elif slow:
        problem = _long_run(slow, subject)
        yield problem.because("no other run can start until it ends.") if blocking else problem


def _slow_jobs(owner: batch_v1.CronJob, cluster: Cluster, *, interval: float) -> Iterator[batch_v1.Job]:
    """Yield the active Jobs that take longer than the schedule and the earlier runs suggest."""
    jobs = [each for each in cluster.within(JOBS, owner.metadata.namespace) if is_controlled_by(each, owner)]
    durations = [parse_time(end) - _started_at(each) for each in jobs if (end := each.status.completion_time)]
    if durations:
        allowed = max(min(interval, MAX_OVERLAP_SECONDS), SLOWDOWN_FACTOR * max(durations))
    elif owner.status.last_successful_time or not owner.status.last_schedule_time:
        allowed = MAX_JOB_SECONDS
    else:
        allowed = min(interval, MAX_JOB_SECONDS)
    return (each for each in jobs if _is_open_ended(each) and cluster.now() - _started_at(each) > allowed)


def _is_open_ended(job: batch_v1.Job) -> bool:
    return bool(job.status.active and not job.spec.active_deadline_seconds)


def _started_at(job: batch_v1.Job) -> float:
    return parse_time(job.status.start_time or job.metadata.creation_timestamp)


def _long_run(job: batch_v1.Job, subject: Subject) -> Problem:
    return Problem(
        reason="JobNotFinishing",
        message=f"Job {job.metadata.name} has been active since {format_time(_started_at(job))}.",
        values={"job": job.metadata.name},
        caused_by=(subject,),
    )
