"""The pod annotations and conditions with which the server and a node update a pod in two steps.

First, the server puts a `PodUpdate` on the running pod. The node downloads the new images while the pod keeps
running, and reports the condition `UPDATE_READY`. Then the server replaces the pod in one of three ways:

- It creates a *successor* on the same node, which names the running pod, its *predecessor*, in a
  `Replacement`. The node runs the successor on trial, and resumes the predecessor if the trial fails.
- It changes the pod's container images and adds an `InPlaceUpdate`. The node runs the new images on trial,
  and returns to the previous images if the trial fails. StatefulSets use this, because two pods cannot have
  the same name.
- It deletes the pod and creates another one, as Kubernetes does.

The node reports the result of a trial in the condition `SWITCHED`. The complete rules are in
docs/development/agent-protocol.md. The functions in this module do no I/O.
"""

import time
from typing import NamedTuple, TypeVar

import msgspec

from edgekube.api.edge.budgets import parse_hours
from edgekube.api.edge.image_pins import IMAGES_ANNOTATION, ImagePin, PodImages, parse_digests
from edgekube.api.edge.pod_config import PodConfig
from edgekube.api.helpers.conditions import find_condition
from edgekube.api.types import core_v1

UPDATE_ANNOTATION = "edgekube.io/update"
"""The annotation of a running pod that holds a `PodUpdate` as JSON."""
REPLACES_ANNOTATION = "edgekube.io/replaces"
"""The annotation of a successor that holds a `Replacement` as JSON."""
IN_PLACE_ANNOTATION = "edgekube.io/in-place-update"
"""The annotation of a pod whose images are on trial. It holds an `InPlaceUpdate` as JSON."""
DOWNLOADS_FOR_ANNOTATION = "edgekube.io/downloads-for"
"""The annotation of a pod that never runs and only carries a `PodUpdate`. It holds a workload's KIND/NAME."""
SKIP_QUOTAS_ANNOTATION = "edgekube.io/skip-quotas"
"""The annotation with which a dry run returns an admitted pod, although a quota has no room for it yet."""
ANNOTATIONS = (UPDATE_ANNOTATION, REPLACES_ANNOTATION, IN_PLACE_ANNOTATION)

UPDATE_READY = "edgekube.io/UpdateReady"
"""The condition in which a node answers a `PodUpdate`. Its status is True only with the reason Downloaded."""
DOWNLOADING = "Downloading"
DOWNLOAD_BLOCKED = "DownloadBlocked"
"""Repeated attempts have failed for a reason that may pass, such as an unreachable registry."""
DOWNLOAD_DEFERRED = "DownloadDeferred"
DOWNLOAD_FAILED = "DownloadFailed"
OUTSIDE_WINDOW = "OutsideWindow"
DOWNLOADED = "Downloaded"
DOWNLOAD_CAUSE = "edgekube.io/DownloadCause"
"""The condition that explains a blocked or failed download with a problem reason and the image's name."""
UPDATE_DIGESTS = "edgekube.io/UpdateDigests"
"""The condition in which a node reports the digests that it has downloaded for a `PodUpdate` with pins."""

SWITCHED = "edgekube.io/Switched"
"""The condition in which a node reports a trial. Its status is True only with the reason Committed."""
WAITING = "Waiting"
TRIAL = "Trial"
POSTPONED = "Postponed"
"""The node has gone back because it could not reach the server during the trial, and will try again."""
COMMITTED = "Committed"
ROLLED_BACK = "RolledBack"
"""The `status.reason` of a successor that failed its trial, or the reason of `SWITCHED` for failed images."""

DAYS = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")
"""The names of the days in a maintenance window, in the order of `time.struct_time.tm_wday`."""


class _Value(msgspec.Struct, frozen=True, omit_defaults=True, rename="camel"):
    pass


V = TypeVar("V", bound=_Value)


class MaintenanceWindow(_Value, frozen=True, kw_only=True):
    """The times at which a node may switch to a new version, in the node's own time zone."""

    hours: str
    """A comma-separated list of time ranges, such as 02:00-05:00,22:00-23:00. A range may span midnight."""
    days: tuple[str, ...] = ()
    """The days on which a range may start, from Mon to Sun. The default is every day."""

    def __post_init__(self) -> None:
        # msgspec reports the ValueError as a decoding error, so `is_open` never sees invalid hours.
        parse_hours(self.hours)

    def is_open(self, local: time.struct_time) -> bool:
        """Return whether the window is open at a local time."""
        minute = local.tm_hour * 60 + local.tm_min
        days = self.days or DAYS
        starts_today = DAYS[local.tm_wday] in days
        started_yesterday = DAYS[local.tm_wday - 1] in days
        return any(
            starts_today and start <= minute < end
            if start < end
            else (starts_today and start <= minute) or (started_yesterday and minute < end)
            for start, end in parse_hours(self.hours)
        )


class PodUpdate(_Value, frozen=True, kw_only=True):
    """The request to download the images of a pod's next version."""

    id: str
    """The revision, a hyphen, and a number that changes with each retry."""
    images: tuple[str, ...]
    """The images of the containers, init containers and image volumes."""
    always_pull: tuple[str, ...] = ()
    """The images whose pull policy is Always."""
    never_pull: tuple[str, ...] = ()
    """The images whose pull policy is Never."""
    pull_secrets: tuple[str, ...] = ()
    outlines: tuple[core_v1.PodSpec, ...] = ()
    """The settings of the future pods that the node checks after the download."""
    window: MaintenanceWindow | None = None
    pins: tuple[ImagePin, ...] = ()
    is_recovery: bool = False
    """Whether the update ends a failure. Metered hours and budgets then do not delay it."""
    keeps_node: bool = False
    """Whether the scheduler must place the next version on this node if it fits there."""
    requested_at: str = ""
    """The server's time of the request, in RFC 3339 format."""

    @property
    def revision(self) -> str:
        """The revision to which the pod is updated."""
        return self.id.rpartition("-")[0]


class Replacement(_Value, frozen=True, kw_only=True):
    """The request to run a pod on trial instead of its predecessor, which is in the same namespace."""

    name: str
    uid: str
    id: str
    """The `id` of the predecessor's `PodUpdate`."""
    ready_timeout_seconds: int
    min_ready_seconds: int
    checks_connection: bool = False
    """Whether the node must reach the server before and after the trial. It need not for a rollback."""
    overlap: bool = False
    """Whether the predecessor should keep running during the trial, if the node has room for both pods."""


class InPlaceUpdate(_Value, frozen=True, kw_only=True):
    """The request to run a pod's changed container images on trial.

    The server adds it in the same write that changes the images. To end the trial, the server removes it, and
    either keeps or restores the images in the same write. The node then runs the images of the pod's spec.
    """

    id: str
    """The `id` of the pod's `PodUpdate`, which stays on the pod during the trial."""
    ready_timeout_seconds: int
    min_ready_seconds: int
    checks_connection: bool = False
    """Whether the node must reach the server before and after the trial. It need not for a rollback."""
    previous_images: dict[str, str] = msgspec.field(default_factory=dict)
    """The images that the server restores, by container name.

    A node must use its own record instead, because admission does not check the images in an annotation.
    """
    previous_config: PodConfig | None = None
    """The configuration to go back to, if the trial also changes that. The node keeps its copies."""


def encode(value: PodUpdate | Replacement | InPlaceUpdate | PodImages) -> str:
    """Return the text of the annotation that holds a value."""
    return msgspec.json.encode(value).decode()


def update_of(pod: core_v1.Pod) -> PodUpdate | None:
    """Return the update that a pod's node must download, or None if it is absent or malformed."""
    return _decode(pod, UPDATE_ANNOTATION, PodUpdate)


def replacement_of(pod: core_v1.Pod) -> Replacement | None:
    """Return a successor's reference to its predecessor, or None if it is absent or malformed."""
    return _decode(pod, REPLACES_ANNOTATION, Replacement)


def in_place_update_of(pod: core_v1.Pod) -> InPlaceUpdate | None:
    """Return the request for a trial of a pod's images, or None if it is absent or malformed."""
    return _decode(pod, IN_PLACE_ANNOTATION, InPlaceUpdate)


def takes_part_in_update(pod: core_v1.Pod) -> bool:
    """Return whether a pod has one of the annotations of this module, or pinned images."""
    annotations = pod.metadata.annotations
    return any(name in annotations for name in (*ANNOTATIONS, DOWNLOADS_FOR_ANNOTATION, IMAGES_ANNOTATION))


def only_downloads(pod: core_v1.Pod) -> bool:
    """Return whether a pod exists only so that its node downloads the images of another pod's update."""
    return DOWNLOADS_FOR_ANNOTATION in pod.metadata.annotations


def labeled_revision(pod: core_v1.Pod) -> str:
    """Return the revision in the labels of a pod of a Deployment, DaemonSet or StatefulSet, or else ""."""
    labels = pod.metadata.labels
    return labels.get("pod-template-hash") or labels.get("controller-revision-hash", "").rpartition("-")[2]


def is_replaced_by(pod: core_v1.Pod, successor: core_v1.Pod) -> bool:
    """Return whether `successor` names `pod` as its predecessor."""
    replacement = replacement_of(successor)
    meta = pod.metadata
    return (
        replacement is not None
        and (meta.name, meta.uid) == (replacement.name, replacement.uid)
        and meta.namespace == successor.metadata.namespace
    )


def update_message(update: PodUpdate | InPlaceUpdate, text: str) -> str:
    """Return the message for a condition that answers an update.

    The message names the update, so that the server never mistakes it for the answer to a later one.
    """
    return f"Update {update.id}: {text}"


def update_condition(pod: core_v1.Pod) -> core_v1.PodCondition | None:
    """Return a pod's `UPDATE_READY` condition, or None unless it answers the pod's current update."""
    return _answer(pod, UPDATE_READY, update_of(pod))


class DownloadFailure(NamedTuple):
    """The problem reason that a node reports for a blocked or failed download, and the affected image."""

    cause: str
    image: str


def download_failure(pod: core_v1.Pod) -> DownloadFailure | None:
    """Return why the download for a pod's current update is blocked or has failed, or else None."""
    update = update_of(pod)
    condition = update_condition(pod)
    if update is None or condition is None or condition.reason not in {DOWNLOAD_BLOCKED, DOWNLOAD_FAILED}:
        return None
    cause = find_condition(pod.status.conditions, DOWNLOAD_CAUSE)
    # The image becomes part of a command that the owner runs, so a node must not choose it freely.
    if cause is None or cause.message not in ("", *update.images):
        return DownloadFailure("", "")
    return DownloadFailure(cause.reason, cause.message)


def downloaded_digests(pod: core_v1.Pod) -> dict[str, str]:
    """Return the digests that a pod's node has downloaded for its current update, by image name."""
    return parse_digests(_answer(pod, UPDATE_DIGESTS, update_of(pod)))


def in_place_condition(pod: core_v1.Pod) -> core_v1.PodCondition | None:
    """Return a pod's `SWITCHED` condition, or None unless it answers the pod's current in-place update."""
    return _answer(pod, SWITCHED, in_place_update_of(pod))


def _answer(
    pod: core_v1.Pod, condition_type: str, update: PodUpdate | InPlaceUpdate | None
) -> core_v1.PodCondition | None:
    condition = find_condition(pod.status.conditions, condition_type)
    if update is None or condition is None or not condition.message.startswith(update_message(update, "")):
        return None
    return condition


def _decode(pod: core_v1.Pod, annotation: str, value_type: type[V]) -> V | None:
    text = pod.metadata.annotations.get(annotation)
    if text is None:
        return None
    try:
        return msgspec.json.decode(text, type=value_type)
    except (msgspec.DecodeError, RecursionError):
        return None
