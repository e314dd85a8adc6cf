"""Defines a node's record of offline CronJob runs, and decides when to start and delete runs.

The functions in this module do no I/O. All times are Unix times in seconds.
"""

from datetime import timedelta, timezone
from hashlib import blake2b

import msgspec
from msgspec.structs import replace

from edgekube.api import cron
from edgekube.api.edge.cron_pods import JOB_NAME_LABELS, OFFLINE_UID_PREFIX, SCHEDULE_ANNOTATION, CronSchedule
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.types import core_v1, meta_v1
from edgekube.lib.clock import format_time

RETAINED_RUNS = 3
"""The number of finished runs that are kept, so that their logs stay available."""
RETENTION_SECONDS = 86400
"""The time that finished runs are kept after the server has resumed running the CronJob."""
OFFLINE_DETECTION_SECONDS = 180
"""The time that the server may keep creating Jobs before it detects that the node is offline.

Runs from that period are kept, so that their results can be reported for those Jobs.
"""
MAX_CLOCK_SKEW_SECONDS = 3600


class OfflineRun(msgspec.Struct):
    """A pod that the node created by itself for one scheduled time of a CronJob.

    The stored pod has a status only after it has finished.
    """

    due: float
    pod: core_v1.Pod
    attempt: int = 0
    shown_by: str = ""
    """The UID of the pod that the server created for the same scheduled time, or "" if there is none."""

    @property
    def is_over(self) -> bool:
        """Whether the pod has succeeded or failed."""
        return self.pod.status.phase in TERMINAL_PHASES


class CronRecord(msgspec.Struct):
    """A node's record of the runs of one CronJob."""

    last: float
    """The last scheduled time that either the node or the server has handled."""
    alone_since: float = 0.0
    """The first scheduled time in the latest series of runs that the node started by itself."""
    runs: list[OfflineRun] = []

    @property
    def is_alone(self) -> bool:
        """Whether the node started the CronJob's last run offline, and the server has no pod for it."""
        return bool(self.runs) and self.runs[-1].due == self.last and not self.runs[-1].shown_by


def schedule_of(template: core_v1.Pod) -> CronSchedule:
    """Return the CronJob's schedule, which the server stores in a pod template's annotation."""
    return msgspec.json.decode(template.metadata.annotations[SCHEDULE_ANNOTATION], type=CronSchedule)


def due_time(spec: CronSchedule, last: float, *, now: float) -> float | None:
    """Return the latest scheduled time for which a run should start, or None if there is none.

    Args:
        spec: The schedule, including its starting deadline.
        last: The last scheduled time that was handled. Only later times count.
        now: The current time.

    Raises:
        CronError: The schedule is not valid.
    """
    after = now - 60 if last > now + MAX_CLOCK_SKEW_SECONDS else last
    if spec.starting_deadline_seconds is not None:
        after = max(after, now - spec.starting_deadline_seconds)
    local = timezone(timedelta(seconds=spec.utc_offset_seconds))
    return None if spec.suspend else cron.parse(spec.schedule, spec.time_zone, local=local).latest(after, now)


def scheduled_time(template: core_v1.Pod, pod: core_v1.Pod) -> float | None:
    """Return the time for which a CronJob scheduled `pod`, in seconds since the Unix epoch.

    Return None if the pod does not belong to the CronJob whose pod template is `template`.
    """
    name, _, minutes = pod.metadata.labels.get(JOB_NAME_LABELS[0], "").rpartition("-")
    is_own = (pod.metadata.namespace, name) == (template.metadata.namespace, template.metadata.name)
    return int(minutes) * 60 if is_own and minutes.isdecimal() else None


def new_run(template: core_v1.Pod, due: float, *, now: float, attempt: int = 0) -> OfflineRun:
    """Create the pod with which an offline node runs a CronJob by itself.

    The pod uses images that are already on the node.

    Args:
        template: The template pod that the server prepared for the CronJob.
        due: The scheduled time of the run.
        now: The current time, for the pod's creation timestamp.
        attempt: The number of earlier attempts for this scheduled time.
    """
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
            containers=tuple(map(_prefer_local_image, spec.containers)),
            init_containers=tuple(map(_prefer_local_image, spec.init_containers)),
        ),
    )
    return OfflineRun(due, pod, attempt)


def _prefer_local_image(container: core_v1.Container) -> core_v1.Container:
    return replace(container, image_pull_policy=container.image_pull_policy.replace("Always", "IfNotPresent"))


def surplus_runs(record: CronRecord) -> list[OfflineRun]:
    """Return the finished offline CronJob runs that can be deleted."""
    finished = [run for run in record.runs if run.is_over and not run.shown_by]
    if not record.is_alone and finished and record.last - finished[-1].due > RETENTION_SECONDS:
        return finished
    return [
        run
        for run in finished[:-RETAINED_RUNS]
        if not 0 <= run.due - record.alone_since < OFFLINE_DETECTION_SECONDS
    ]
