"""A node's record of a CronJob's runs, and what follows from it. Pure; times are Unix seconds."""

from datetime import timedelta, timezone
from hashlib import blake2b

import msgspec
from msgspec.structs import replace

from edgekube.api import cron
from edgekube.api.edge.cron_pods import JOB_NAME_LABELS, OFFLINE_UID_PREFIX, SCHEDULE_ANNOTATION, CronSchedule
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.types import core_v1, meta_v1
from edgekube.lib.clock import format_time

KEPT_RUNS = 3
KEPT_SECONDS = 86400
"""Finished runs that stay for their logs, and for how long once the server runs the CronJob again."""
UNNOTICED_SECONDS = 180
"""For so long the server may not have missed the node, and made Jobs: the runs of that time stay, to answer them."""
MAX_CLOCK_SKEW_SECONDS = 3600


class OfflineRun(msgspec.Struct):
    """A pod that the node made for a scheduled time; it has a status once it has ended."""

    due: float
    pod: core_v1.Pod
    attempt: int = 0
    shown_by: str = ""
    """Uid of the pod that the server made for the same time."""

    @property
    def is_over(self) -> bool:
        """Whether the pod has ended."""
        return self.pod.status.phase in TERMINAL_PHASES


class CronRecord(msgspec.Struct):
    """`last`: the last scheduled time that the node or the server took care of."""

    last: float
    alone_since: float = 0.0
    """The first of the times that the node last took care of in a row."""
    runs: list[OfflineRun] = []

    @property
    def is_alone(self) -> bool:
        """Whether the last run was the node's own, and the server has not heard of it."""
        return bool(self.runs) and self.runs[-1].due == self.last and not self.runs[-1].shown_by


def schedule_of(template: core_v1.Pod) -> CronSchedule:
    """Return the schedule that the hub wrote into a pod."""
    return msgspec.json.decode(template.metadata.annotations[SCHEDULE_ANNOTATION], type=CronSchedule)


def due_time(spec: CronSchedule, last: float, *, now: float) -> float | None:
    """Return the newest scheduled time after `last` for which it is not too late; raises CronError."""
    after = now - 60 if last > now + MAX_CLOCK_SKEW_SECONDS else last
    if spec.starting_deadline_seconds is not None:
        after = max(after, now - spec.starting_deadline_seconds)
    local = timezone(timedelta(seconds=spec.utc_offset_seconds))
    return None if spec.suspend else cron.parse(spec.schedule, spec.time_zone, local=local).latest(after, now)


def scheduled_time(template: core_v1.Pod, pod: core_v1.Pod) -> float | None:
    """Return the time that a pod of the template's CronJob runs for; None for other pods."""
    name, _, minutes = pod.metadata.labels.get(JOB_NAME_LABELS[0], "").rpartition("-")
    is_own = (pod.metadata.namespace, name) == (template.metadata.namespace, template.metadata.name)
    return int(minutes) * 60 if is_own and minutes.isdecimal() else None


def new_run(template: core_v1.Pod, due: float, *, now: float, attempt: int = 0) -> OfflineRun:
    """Return a run; it takes the images that are there."""
    meta = template.metadata
    spec = template.spec
    job = f"{meta.name}-{int(due // 60)}"
    uid = blake2b(f"{meta.uid} {due} {attempt}".encode(), digest_size=14).hexdigest()
    pod = core_v1.Pod(
        metadata=meta_v1.ObjectMeta(
            name=f"{job}-{attempt}",
            namespace=meta.namespace,
            uid=OFFLINE_UID_PREFIX + uid,
            creation_timestamp=format_time(now),
            labels=meta.labels | dict.fromkeys(JOB_NAME_LABELS, job),
            annotations=meta.annotations,
        ),
        spec=replace(
            spec,
            containers=tuple(map(_present, spec.containers)),
            init_containers=tuple(map(_present, spec.init_containers)),
        ),
    )
    return OfflineRun(due, pod, attempt)


def _present(container: core_v1.Container) -> core_v1.Container:
    return replace(container, image_pull_policy=container.image_pull_policy.replace("Always", "IfNotPresent"))


def surplus_runs(record: CronRecord) -> list[OfflineRun]:
    """Return the finished runs that need not stay."""
    over = [run for run in record.runs if run.is_over and not run.shown_by]
    if not record.is_alone and over and record.last - over[-1].due > KEPT_SECONDS:
        return over
    return [run for run in over[:-KEPT_RUNS] if not 0 <= run.due - record.alone_since < UNNOTICED_SECONDS]
