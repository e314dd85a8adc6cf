"""Pods of CronJobs that a node is given ahead, to run them by itself while it is cut off."""

import msgspec

from edgekube.api.types import core_v1

CRON_PODS_PATH = "edgekube.io/v1/cronpods"
"""On the wire: Pods as admission would make them, with their CronJob's name and uid."""
SCHEDULE_ANNOTATION = "edgekube.io/cron-schedule"
"""Of such a pod: a CronSchedule as JSON."""
OFFLINE_UID_PREFIX = "offline-"
"""No uid that the API gives begins so."""
JOB_NAME_LABELS = ("batch.kubernetes.io/job-name", "job-name")


class CronSchedule(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a node needs of a CronJob's spec."""

    schedule: str
    time_zone: str = ""
    utc_offset_seconds: int = 0
    """The server's, for a CronJob without a zone."""
    suspend: bool = False
    concurrency_policy: str = "Allow"
    starting_deadline_seconds: int | None = None
    backoff_limit: int = 6


def is_offline_run(pod: core_v1.Pod) -> bool:
    """Tell whether the node made this pod itself."""
    return pod.metadata.uid.startswith(OFFLINE_UID_PREFIX)
