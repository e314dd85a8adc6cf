"""Describes the changes that the cluster makes to its machines, such as an upgrade of edgekube.

One DaemonSet, the *carrier*, lists all changes so far in an annotation of its pod template. A new change is
therefore an ordinary staged rollout. Each pod applies the changes that its machine lacks, and then becomes
ready. See `edgekube.install.host_changes`. The functions in this module do no I/O.
"""

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from edgekube.api.edge.pod_rollouts import MaintenanceWindow, replacement_of
from edgekube.api.types import core_v1, meta_v1

NAMESPACE = "kube-system"
NAME = "host-changes"
"""The name of the carrier and of its RolloutPolicy."""
IMAGE_PREFIX = f"localhost/{NAME}:"
"""The name of the carrier's pushed images, up to the tag."""
ANNOTATION = "edgekube.io/host-changes"
"""The annotation that holds a `Request` as JSON."""
MISSED_ANNOTATION = "edgekube.io/missed-host-changes"
"""The annotation of a Node that had not caught up when a restore removed the carrier."""
PACKAGE = "package"
SETTINGS = "settings"
NETWORK = "network"
UPDATES = "updates"
POSTPONED_EXIT_CODE = 75
"""The exit code of a carrier whose next step must wait for the maintenance window (EX_TEMPFAIL)."""


class Change(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One change to a machine."""

    id: str
    kind: str
    seconds: int = 300
    """The time in which the machine must become healthy."""
    nodes: tuple[str, ...] = ()
    """The nodes that get the change. The default is all nodes."""
    name: str = ""
    """The file name of a network profile, or the versions of the packages with spaces between them."""
    settings: Mapping[str, tuple[str, ...]] = {}
    """The values of each setting, as on a command line. A setting without values is removed."""


class Request(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """All changes that a revision of the carrier contains, oldest first."""

    series: str = ""
    """A random ID of the carrier. If it is deleted and created again, its empty list must undo nothing."""
    changes: tuple[Change, ...] = ()
    may_reboot: bool = False
    """Whether the pod installs security updates. The server sets this and `window` only for a trial."""
    window: MaintenanceWindow | None = None

    def for_node(self, node: str) -> "Request":
        """Return the part of the request that one node receives."""
        own = (replace(each, nodes=()) for each in self.changes if not each.nodes or node in each.nodes)
        return replace(self, changes=tuple(own))

    def encode(self) -> str:
        """Return the value of the annotation."""
        return msgspec.json.encode(self).decode()


def request_of(meta: meta_v1.ObjectMeta | None) -> Request | None:
    """Return the request of a pod or a pod template, or None if it is absent or malformed."""
    if meta is None or ANNOTATION not in meta.annotations:
        return None
    try:
        return msgspec.json.decode(meta.annotations[ANNOTATION], type=Request)
    except (msgspec.DecodeError, RecursionError):
        return None


def lists_updates(meta: meta_v1.ObjectMeta) -> bool:
    """Return whether a pod is a carrier whose request contains security updates."""
    request = request_of(meta) if is_carrier(meta) else None
    return request is not None and any(each.kind == UPDATES for each in request.changes)


def needs_trial(pod: core_v1.Pod) -> bool:
    """Return whether a carrier has skipped security updates, because it was created without a trial."""
    return lists_updates(pod.metadata) and replacement_of(pod) is None


def is_postponed(pod: core_v1.Pod) -> bool:
    """Return whether a carrier has exited because the maintenance window has closed."""
    return is_carrier(pod.metadata) and any(
        state and state.terminated and state.terminated.exit_code == POSTPONED_EXIT_CODE
        for each in pod.status.container_statuses
        if not each.ready
        for state in (each.state, each.last_state)
    )


def is_carrier(meta: meta_v1.ObjectMeta) -> bool:
    """Return whether the metadata belongs to the carrier or to one of its pods."""
    return meta.namespace == NAMESPACE and (meta.name == NAME or ANNOTATION in meta.annotations)


def failure_of(meta: meta_v1.ObjectMeta, status: core_v1.PodStatus | None) -> str:
    """Return why the machine of a carrier's pod cannot apply its request, or "" for any other pod."""
    if status is None or not is_carrier(meta):
        return ""
    states = (state for each in status.container_statuses for state in (each.state, each.last_state))
    ends = (state.terminated for state in states if state and state.terminated)
    return next((each.message.strip() for each in ends if each.exit_code == 1), "")
