"""Decide whether the runs of a CronJob succeed. The functions in this module do no I/O.

The CronJob is the subject, and a failed run always has the same reason, so that a silence or an alert lasts
from run to run. `edgekube.server.checks.jobs` reports the runs that do not start.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from edgekube.api.cron import job_name
from edgekube.api.edge.offline_pods import pinned_node
from edgekube.api.types import batch_v1
from edgekube.client.control.events import subject_of
from edgekube.lib.clock import parse_time
from edgekube.lib.problems import Problem, Subject

MAX_OVERLAP_SECONDS = 3600.0
"""The longest time for which a Job may overlap or delay later runs of its CronJob."""
_VARIANTS = {"Failed": "Log", "CrashLoopBackOff": "Log", "Terminated": "", "DeadlineExceeded": ""}
"""The variant of CronJobFailing for each reason of a failed run."""


def of_cron_job(owner: batch_v1.CronJob, problems: Iterable[Problem]) -> list[Problem]:
    """Return the problems of a Job as those of its CronJob, without failures before the last success."""
    found = []
    for each in problems:
        if each.reason not in _VARIANTS:
            found.append(each)
        elif each.since >= owner.status.last_successful_time and not owner.spec.suspend:
            found.append(replace(each, reason="CronJobFailing", variant=_VARIANTS[each.reason]))
    return [replace(each, subject=subject_of(owner)) for each in found]


def first_open_run(owner: batch_v1.CronJob, previous: str) -> str:
    """Return the time of the first run since the last success, or "". `previous` is the last result.

    The schedule cannot provide this time, because a suspension or an outage skips runs.
    """
    status = owner.status
    times = () if owner.spec.suspend else (previous, status.last_schedule_time)
    return next(
        (each for each in times if status.last_successful_time < each <= status.last_schedule_time), ""
    )


def run_failures(owner: batch_v1.CronJob, run: str) -> list[Problem]:
    """Return a problem if the first open run has ended or hangs. Its Job does not have to exist anymore."""
    job = owner.spec.job_template.spec
    # A Job without a time to live can be deleted before its success is recorded.
    if job is None or job.ttl_seconds_after_finished == 0:
        return []
    name = job_name(owner.metadata.name, parse_time(run))
    if all(each.name != name for each in owner.status.active):
        message = f"Job {name} has failed, or was replaced or deleted. No run has succeeded since."
    elif parse_time(owner.status.last_schedule_time) - parse_time(run) > MAX_OVERLAP_SECONDS:
        message = f"Job {name} is still active, and no later run has succeeded."
    else:
        return []
    node = Subject.node(pinned_node(job.template.spec) or "")
    return [
        Problem(
            reason="CronJobFailing", subject=subject_of(owner), message=message, since=run, caused_by=(node,)
        )
    ]
