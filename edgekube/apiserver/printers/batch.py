"""Table printers for Jobs and CronJobs."""

from datetime import datetime
from typing import Any

from edgekube.api.helpers.conditions import is_condition_true
from edgekube.apiserver.printers.base import (
    AGE,
    NONE,
    Printer,
    age,
    columns,
    containers,
    integer,
    label_selector,
    name,
    since,
    spec,
    status,
)
from edgekube.lib.clock import parse_datetime
from edgekube.lib.formats.duration import format_age
from edgekube.lib.json_types import JsonObject

WIDE = ("Containers", "Images", "Selector")
STATES = ("Complete", "Failed", "Suspended", "FailureTarget", "SuccessCriteriaMet")
"""The conditions that a Job's Status column can show, in order of precedence.

If none is true, the Job is running.
"""


def _state(job: JsonObject) -> str:
    for kind in ("Complete", "Failed"):
        if is_condition_true(job, kind):
            return kind
    if "deletionTimestamp" in job["metadata"]:
        return "Terminating"
    return next((kind for kind in STATES[2:] if is_condition_true(job, kind)), "Running")


def _completions(job: JsonObject) -> str:
    desired = spec(job).get("completions")
    parallelism = spec(job).get("parallelism") or 0
    done = status(job).get("succeeded", 0)
    if desired is not None:
        return f"{done}/{desired}"
    return f"{done}/1 of {parallelism}" if parallelism > 1 else f"{done}/1"


def _duration(job: JsonObject, now: datetime) -> str:
    started = status(job).get("startTime")
    ended = status(job).get("completionTime")
    if not started:
        return ""
    return format_age(((parse_datetime(ended) if ended else now) - parse_datetime(started)).total_seconds())


def job_cells(job: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a Job."""
    names, images = containers((spec(job).get("template") or {}).get("spec") or {})
    return [
        name(job),
        _state(job),
        _completions(job),
        _duration(job, now),
        age(job, now),
        names,
        images,
        label_selector(spec(job).get("selector")),
    ]


def cron_job_cells(cron: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a CronJob."""
    cron_spec = spec(cron)
    cron_status = status(cron)
    job_spec = (cron_spec.get("jobTemplate") or {}).get("spec") or {}
    last = since(cron_status["lastScheduleTime"], now) if cron_status.get("lastScheduleTime") else NONE
    return [
        name(cron),
        cron_spec.get("schedule", ""),
        cron_spec.get("timeZone") or NONE,
        "True" if cron_spec.get("suspend") else "False",
        len(cron_status.get("active") or ()),
        last,
        age(cron, now),
        *containers((job_spec.get("template") or {}).get("spec") or {}),
        label_selector(job_spec.get("selector")),
    ]


PRINTERS = {
    "jobs.batch": Printer(columns("Status", "Completions", "Duration", AGE, wide=WIDE), job_cells),
    "cronjobs.batch": Printer(
        columns("Schedule", "Timezone", "Suspend", integer("Active"), "Last Schedule", AGE, wide=WIDE),
        cron_job_cells,
    ),
}
