"""Types for CronJob pods that the server sends to a node in advance.

The node uses them to run the CronJob on schedule while it cannot reach the server.
"""

import msgspec

from edgekube.api.types import core_v1

CRON_PODS_PATH = "edgekube.io/v1/cronpods"
"""The resource path under which the hub sends these pods to a node.

Each pod has the form that admission would give it, and the name and UID of its CronJob.
"""
SCHEDULE_ANNOTATION = "edgekube.io/cron-schedule"
"""The annotation of a CronJob pod that holds its `CronSchedule` as JSON."""
OFFLINE_UID_PREFIX = "offline-"
"""The UID prefix of pods that a node creates while offline. The API server never assigns such a UID."""
JOB_NAME_LABELS = ("batch.kubernetes.io/job-name", "job-name")


class CronSchedule(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The fields of a CronJob's spec that a node needs to run the CronJob while offline."""

    schedule: str
    time_zone: str = ""
    utc_offset_seconds: int = 0
    """The UTC offset of the server. It applies if the CronJob has no time zone."""
    suspend: bool = False
    concurrency_policy: str = "Allow"
    starting_deadline_seconds: int | None = None
    backoff_limit: int = 6


def is_offline_run(pod: core_v1.Pod) -> bool:
    """Return whether a node created this pod from a CronJob while the node was offline."""
    return pod.metadata.uid.startswith(OFFLINE_UID_PREFIX)
