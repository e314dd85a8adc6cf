"""Decides the next step that moves one pod toward the revision that its node must run.

The functions in this module do no I/O.
"""

from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from msgspec.structs import replace

from edgekube.api.edge import pod_rollouts
from edgekube.api.edge.host_changes import is_carrier, is_postponed, needs_trial
from edgekube.api.edge.offline_pods import stops_when_offline
from edgekube.api.edge.pod_rollouts import MaintenanceWindow
from edgekube.api.edge.resource_claims import pod_resource_claims
from edgekube.api.edge.staged_rollouts import UNSCHEDULABLE
from edgekube.api.helpers.pod_references import pod_claims
from edgekube.api.kinds.edgekube_rollouts_v1 import NodeState
from edgekube.api.types import apps_v1, core_v1
from edgekube.server.controllers.rollouts.workload import (
    ENDING,
    INTERRUPTED,
    Destination,
    Replica,
    Trial,
    Workload,
    waiting_reasons,
)

_MOVING = "The pod moves to another node as soon as that node has the images."
MAX_MESSAGE_CHARACTERS = 300
"""The limit for a message from a node, so that the status of a large fleet stays small."""
_CANNOT_START = frozenset(
    {
        "ErrImagePull",
        "ImagePullBackOff",
        "ErrImageNeverPull",
        "InvalidImageName",
        "CreateContainerConfigError",
    }
)


class Action(Enum):
    """A change to a replica."""

    DOWNLOAD = auto()
    """Put a `PodUpdate` on the pod."""
    SWITCH = auto()
    """Create a successor."""
    SWITCH_IN_PLACE = auto()
    """Change the pod's images and add an `InPlaceUpdate`."""
    RECREATE = auto()
    """Delete the pod, so that the workload's controller creates another one."""
    RELABEL = auto()
    """Assign the pod to a revision that is the same on its node, without a restart."""
    COMMIT = auto()
    """End a successful trial, by deleting the predecessor or by relabeling the pod."""
    CANCEL = auto()
    """End any trial in favor of the previous version, and remove the `PodUpdate`."""


REPLACEMENTS = frozenset({Action.SWITCH, Action.SWITCH_IN_PLACE, Action.RECREATE})
"""The actions that interrupt a pod, and therefore count against `maxUnavailable`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Goal:
    """The revision that a pod must get, and the conditions for getting it."""

    revision: str
    id: str
    window: MaintenanceWindow | None = None
    is_recovery: bool = False
    """Whether the node leaves a revision that does not work. It then waits for no window and no budget."""
    is_untested: bool = False
    """Whether the revision has not worked on this node before, so that it may disconnect the node."""
    may_start: bool = True
    """Whether a download or a replacement may start. Trials that have started always finish."""
    may_reboot: bool = False
    """Whether the trial of a carrier may install security updates and reboot its machine in `window`."""
    keeps_node: bool = False
    """Whether the scheduler must return the pod to the node that downloads its images."""
    accepts_present_images: bool = False
    """Whether the download skips the images that the node has, even if their pull policy is Always."""


class Step(NamedTuple):
    """An action, and the replica to apply it to."""

    action: Action
    replica: Replica
    goal: Goal


class Decision(NamedTuple):
    """The state of a replica that has not reached its goal, and the action to take, if any."""

    state: NodeState
    reason: str
    message: str
    action: Action | None = None


def decide(workload: Workload, replica: Replica, *, goal: Goal, is_overdue: bool) -> Decision | None:
    """Decide what happens next to a replica. Return None if it has reached its goal.

    Args:
        workload: The replica's workload.
        replica: The replica.
        goal: The revision that it must get.
        is_overdue: Whether the pod has not been ready for the policy's `readyTimeoutSeconds`.
    """
    pod = replica.pod
    update = pod_rollouts.update_of(pod)
    has_goal = _has_goal(replica, goal)
    if replica.trial is not None:
        return _decide_trial(replica, replica.trial, goal=goal)
    if is_postponed(pod):
        # The pod has lost its predecessor during a trial, so there is no trial to cancel.
        return Decision("Switching", "Recreating", "The pod is being recreated.", Action.RECREATE)
    if pod_rollouts.UPDATE_ANNOTATION in pod.metadata.annotations and (
        has_goal or update is None or update.id != goal.id
    ):
        return Decision("Waiting", "Canceling", "An earlier download is being canceled.", Action.CANCEL)
    if has_goal:
        return None
    return _decide_outdated(workload, replica, goal=goal, is_overdue=is_overdue)


def _has_goal(replica: Replica, goal: Goal) -> bool:
    """Return whether a pod can stay. A node's first carrier may need a successor of the same revision."""
    return replica.revision == goal.revision and not (goal.may_reboot and needs_trial(replica.pod))


def _has_missed_window(pod: core_v1.Pod, trial: Trial) -> bool:
    """Return whether the window has closed before the trial of a carrier's successor could begin."""
    condition = pod_rollouts.update_condition(pod)
    is_closed = condition is not None and condition.reason == pod_rollouts.OUTSIDE_WINDOW
    return is_closed and trial.state == pod_rollouts.WAITING and is_carrier(pod.metadata)


def _decide_outdated(workload: Workload, replica: Replica, *, goal: Goal, is_overdue: bool) -> Decision:
    pod = replica.pod
    if replica.revision != goal.revision and workload.is_same_on(
        replica.node, replica.revision, goal.revision
    ):
        return Decision("Waiting", "Unchanged", "The revision changes nothing on this node.", Action.RELABEL)
    if missing := workload.missing_config(goal.revision, replica.node):
        return Decision("Waiting", "ConfigMissing", missing)
    if not goal.may_start:
        return Decision("Waiting", "Paused", "The rollout starts no further updates at the moment.")
    if pod.status.phase != "Running":
        return _decide_pending(pod, is_overdue=is_overdue)
    return _decide_running(workload, replica, goal=goal)


def _decide_pending(pod: core_v1.Pod, *, is_overdue: bool) -> Decision:
    # A pod is also Pending for a short time after a reboot. It must not lose its protection then.
    if is_overdue or cannot_start(pod):
        return Decision("Switching", "Recreating", "The pod is being recreated.", Action.RECREATE)
    return Decision("Waiting", "PodNotRunning", f"Pod {pod.metadata.name} is not running yet.")


def _decide_running(workload: Workload, replica: Replica, *, goal: Goal) -> Decision:
    fit = workload.fit_of(replica, goal.revision)
    if fit.is_refused:
        return Decision("Waiting", UNSCHEDULABLE, fit.message)
    if not fit.may_download:
        return _decide_move(goal)
    update = pod_rollouts.update_of(replica.pod)
    condition = pod_rollouts.update_condition(replica.pod)
    pins = workload.pins_of(goal.revision, replica.node)
    downloaded = pod_rollouts.downloaded_digests(replica.pod)
    has_other_image = any(pin.digest and downloaded.get(pin.image, pin.digest) != pin.digest for pin in pins)
    is_downloaded = condition is not None and condition.status == "True"
    if (
        update is None
        or update.window != goal.window
        or (has_other_image and update.pins != pins)
        or (goal.is_recovery and not (update.is_recovery or is_downloaded))
    ):
        return Decision("Downloading", "Requested", "The node has not answered yet.", Action.DOWNLOAD)
    if condition is None or has_other_image:
        return Decision("Downloading", "Requested", "The node has not answered yet.")
    if condition.status != "True":
        return _decide_download(condition, goal.id)
    action = _replacement(workload, replica, revision=goal.revision)
    message = _MOVING if fit.destination is Destination.ELSEWHERE else "The node is about to switch."
    return Decision("Switching", pod_rollouts.WAITING, message, action)


def _decide_move(goal: Goal) -> Decision:
    """Replace a pod that must leave its node, although that node cannot download the new images first."""
    if goal.window is None:
        return Decision("Switching", "Recreating", _MOVING, Action.RECREATE)
    # A node reports its maintenance window only in the response to a download.
    message = (
        "The pod must move to another node with a new pull Secret. "
        "To allow that outside the maintenance window, run `edgekube rollout promote`."
    )
    return Decision("Waiting", UNSCHEDULABLE, message)


def cannot_start(pod: core_v1.Pod) -> bool:
    """Return whether a pod is Pending for a reason that waiting is unlikely to resolve."""
    return pod.status.phase == "Pending" and (
        any(each.reason == "Unschedulable" for each in pod.status.conditions)
        or not _CANNOT_START.isdisjoint(waiting_reasons(pod))
    )


def node_message(text: str, update_id: str = "") -> str:
    """Return a message from a node without the prefix that names the update, and limit its length."""
    return text.removeprefix(f"Update {update_id}: ")[:MAX_MESSAGE_CHARACTERS]


def _decide_trial(replica: Replica, trial: Trial, *, goal: Goal) -> Decision | None:
    message = node_message(trial.message, trial.id)
    has_goal = _has_goal(replica, goal)
    if trial.state == ENDING:
        return Decision("Switching", "Canceling", "The node is returning to the previous pod.")
    if has_goal and replica.successors and trial.state == pod_rollouts.ROLLED_BACK:
        # The failed successor stays until the next update of this pod, so that its log can be read.
        return None
    if (
        has_goal
        or trial.id != goal.id
        or trial.state == INTERRUPTED
        or _has_missed_window(replica.pod, trial)
    ):
        return Decision("Switching", "Canceling", "The node is returning to the previous pod.", Action.CANCEL)
    if trial.state == pod_rollouts.ROLLED_BACK:
        return Decision("Failed", pod_rollouts.ROLLED_BACK, message)
    action = Action.COMMIT if trial.state == pod_rollouts.COMMITTED else None
    return Decision("Switching", trial.state, message or "The node is about to switch.", action)


def _decide_download(condition: core_v1.PodCondition, update_id: str) -> Decision:
    message = node_message(condition.message, update_id)
    if condition.reason == pod_rollouts.DOWNLOAD_FAILED:
        return Decision("Failed", condition.reason, message)
    if condition.reason in {
        pod_rollouts.DOWNLOAD_BLOCKED,
        pod_rollouts.DOWNLOAD_DEFERRED,
        pod_rollouts.OUTSIDE_WINDOW,
    }:
        return Decision("Waiting", condition.reason, message)
    return Decision("Downloading", pod_rollouts.DOWNLOADING, message)


def _replacement(workload: Workload, replica: Replica, *, revision: str) -> Action:
    """Choose how to replace a pod. A trial is preferred, because the node can undo it by itself."""
    fit = workload.fit_of(replica, revision)
    if fit.destination is Destination.ELSEWHERE:
        return Action.RECREATE
    if isinstance(workload.owner, apps_v1.StatefulSet):
        is_possible = replica.revision in workload.revisions and _without_images(
            workload.template_of(replica.revision)
        ) == _without_images(workload.template_of(revision))
        return Action.SWITCH_IN_PLACE if is_possible else Action.RECREATE
    successor = workload.new_pod(revision, replica.node)
    is_possible = fit.allows_successor and can_succeed(replica.pod, successor)
    return Action.SWITCH if is_possible else Action.RECREATE


def _without_images(template: core_v1.PodTemplateSpec) -> core_v1.PodTemplateSpec:
    containers = tuple(replace(container, image="") for container in template.spec.containers)
    return replace(template, spec=replace(template.spec, containers=containers))


def needs_scheduler(pod: core_v1.Pod) -> bool:
    """Return whether a new pod has devices, volumes or gates that rule out binding it directly."""
    has_ephemeral_volume = any(volume.ephemeral for volume in pod.spec.volumes)
    return bool(pod_resource_claims(pod) or pod.spec.scheduling_gates or has_ephemeral_volume)


def can_succeed(pod: core_v1.Pod, successor: core_v1.Pod) -> bool:
    """Return whether a new pod can run on trial instead of `pod`, provided that it fits on the node."""
    return (
        not (needs_scheduler(successor) or pod.status.extended_resource_claim_status)
        and set(pod_claims(successor)) <= set(pod_claims(pod))
        and not (stops_when_offline(pod) or stops_when_offline(successor))
    )
