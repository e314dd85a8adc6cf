"""Finds the nodes that take part in a staged rollout, and collects the evidence that each of them provides.

The functions in this module do no I/O.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from edgekube.api.edge import pod_rollouts
from edgekube.api.edge.host_changes import failure_of, is_carrier, needs_trial
from edgekube.api.edge.os_updates import read_os_updates
from edgekube.api.edge.pod_readiness import is_marked_not_ready
from edgekube.api.edge.staged_rollouts import AWAITS_REPAIR, NODE_OFFLINE, SKIPPED_NODE_STATES, UNSCHEDULABLE
from edgekube.api.helpers.conditions import has_condition
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES, is_victim_of_full_disk
from edgekube.api.kinds.edgekube_rollouts_v1 import (
    NodeProgress,
    StagedRolloutStatus,
)
from edgekube.api.types import core_v1
from edgekube.server.controllers.nodes.health import is_node_ready
from edgekube.server.controllers.rollouts.health import is_pull_delayed
from edgekube.server.controllers.rollouts.observed import (
    MAX_INTERRUPTIONS,
    ObservedRollout,
    attempt_id,
    is_in_progress,
    is_newer,
)
from edgekube.server.controllers.rollouts.steps import (
    node_message,
)
from edgekube.server.controllers.rollouts.workload import (
    INTERRUPTED,
    Destination,
    Replica,
    Trial,
    Workload,
    container_causes,
    has_images,
    images_of,
    keeps_changed_setting,
    lacks_node,
    waiting_reasons,
    without_successors,
)

_NODE_EVENTS = frozenset(
    {"", "Terminated", "NodeShutdown", "Preempting", "NodePorts", "OutOfcpu", "OutOfmemory", "OutOfpods"}
)
"""The reasons of terminated pods that do not indicate a fault of their revision.

The scheduler has checked the ports and the resources. A node lacks them only while it still stops a pod that
the server no longer knows, for example after a restore.
"""


class Obstacle(NamedTuple):
    """The reason why a node has failed or cannot be updated."""

    reason: str
    message: str


UNHEALTHY = "Unhealthy"
REBOOTING = "Rebooting"
SUSPENDED = "Suspended"
LOST = Obstacle("OfflineAfterSwitch", "The node went offline after it began to switch to the new revision.")
NOT_DOWNLOADED = Obstacle("NotDownloaded", "The pod is created again with its previous version.")
_DISK_FULL = Obstacle("DiskFullAfterSwitch", "The node's disk became full after it began to switch.")
"""The revision may have filled the disk in a way that the node cannot measure."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """A node that takes part in the rollout."""

    node: core_v1.Node
    replicas: Sequence[Replica]
    before: NodeProgress
    """The node's entry in the stored status."""
    pin: str
    fallback: str
    """The last stable revision that has worked on the node, or "" if none has worked anywhere."""
    must_go_back: bool
    """Whether the node has failed, or runs an earlier revision that was withdrawn or has failed on it."""
    is_unaffected: bool
    """Whether the unfinished rollout changes nothing on this node, so that the node cannot test it."""
    is_carried_over: bool
    """Whether the node's result from the previous rollout still applies."""
    was_down: bool
    """Whether the node's pod was already failing before its update."""
    needs_repair: bool
    """Whether the node's fallback has failed, and no revision has worked there for a whole soak since."""
    is_testing: bool
    """Whether the new revision has yet to prove itself on this node, in a wave or while catching up."""
    failure: Obstacle | None
    doubt: Obstacle | None
    """The reason why the new revision may have harmed the node, although that is not certain yet."""
    outage: Obstacle | None
    """The reason why the node cannot be updated now."""
    has_started: bool
    """Whether the node runs the new revision, is switching to it, or has failed to."""
    ready_seconds: float | None
    """The time for which all pods of the node have been ready with the new revision, or else None."""
    lacks_images: bool
    """Whether the node needs a new pod before it has downloaded the new images."""

    @property
    def awaits_repair(self) -> bool:
        """Whether the node keeps an older revision until other nodes work again."""
        return self.outage is not None and self.outage.reason == AWAITS_REPAIR

    def is_ready_for(self, seconds: float) -> bool:
        """Return whether the new revision works on the node, and has done so for at least `seconds`."""
        return self.ready_seconds is not None and self.ready_seconds >= seconds


def members_of(
    observed: ObservedRollout,
    replicas: Sequence[Replica],
    *,
    status: StagedRolloutStatus,
    owed: Mapping[str, str],
) -> dict[str, Member]:
    """Return the nodes that take part in the rollout, sorted by name.

    A node that has failed or is lost remains a member even if its pods have been evicted since.
    """
    workload = observed.workload
    by_node = defaultdict(list)
    for replica in replicas:
        by_node[replica.node].append(replica)
    before = _stored_progress(status)
    terminated = _terminated_pods(observed, status.revision)
    owed_nodes = set(owed.values())
    hosts = by_node.keys() | owed_nodes if workload.daemon_nodes is None else workload.daemon_nodes
    members = {}
    for name in sorted(observed.nodes.keys() & {*hosts, *before, *by_node, *terminated}):
        member = _member(
            observed,
            by_node[name],
            status=status,
            before=before.get(name) or NodeProgress(name=name, state="Pending"),
            termination=terminated.get(name),
            is_recreating=name in owed_nodes and name in before and was_due(before[name]),
        )
        if name in hosts:
            members[name] = member
        elif member.failure or member.doubt:
            # No repair can reach a node that gets no further pod.
            members[name] = replace(member, needs_repair=False)
    return members


def absent_nodes(
    observed: ObservedRollout, members: Mapping[str, Member], *, status: StagedRolloutStatus
) -> dict[str, str]:
    """Return the fallback of each former member that a taint keeps from getting a new pod.

    Such a node delays no wave, because the taint may be permanent. It catches up if it returns.
    """
    return {
        name: _fallback(observed, (), status=status, before=before)
        for name, before in _stored_progress(status).items()
        if before.has_run and name in observed.workload.tainted_nodes and name not in members
    }


def _stored_progress(status: StagedRolloutStatus) -> dict[str, NodeProgress]:
    absent = (
        NodeProgress(name=name, state="Pending", has_run=True, fallback_revision=fallback)
        for name, fallback in status.absent_nodes.items()
    )
    return {node.name: node for node in (*absent, *status.nodes)}


def _member(
    observed: ObservedRollout,
    replicas: Sequence[Replica],
    *,
    status: StagedRolloutStatus,
    before: NodeProgress,
    termination: Obstacle | None,
    is_recreating: bool,
) -> Member:
    name = before.name
    workload = observed.workload
    pin = observed.rollout.spec.pins.get(name, "")
    fallback = _fallback(observed, replicas, status=status, before=before)
    is_unaffected = is_in_progress(status) and (
        fallback == status.revision or workload.is_same_on(name, status.stable_revision, status.revision)
    )
    is_catching_up = status.phase == "Complete" and fallback not in {"", status.revision}
    is_testing = not (pin or is_unaffected) and (is_in_progress(status) or is_catching_up)
    rollout_id = attempt_id(status, status.revision)
    trials = [each.trial for each in replicas if each.trial and each.trial.id == rollout_id]
    updated = [each.pod for each in replicas if each.revision == status.revision and not each.is_on_trial]

    # A pod that has moved to this node was not preceded by a download.
    may_postpone = is_in_progress(status) or (is_catching_up and status.tested_revision == status.revision)
    is_pull_overdue = may_postpone and any(
        is_pull_delayed(pod) and observed.is_overdue(pod) for pod in updated
    )
    has_lost_old_pod = not replicas and before.state in {"Downloading", "Waiting"}
    is_replacing = is_recreating and before.reason == NOT_DOWNLOADED.reason

    # A failure stays until the next attempt.
    failures = [Obstacle(before.reason, before.message) if before.state == "Failed" else None]
    failures += [_reported_failure(replica, rollout_id) for replica in replicas]
    if is_testing:
        judged = [pod for pod in updated if not lacks_node(workload, pod, even_with=fallback)]
        judged = [pod for pod in judged if not (is_pull_overdue and is_pull_delayed(pod))]
        failures += [termination, *(_pod_failure(observed, pod, before=before) for pod in judged)]
    failure = None if pin else next(filter(None, failures), None)

    is_offline = _is_offline(observed.nodes[name], replicas)
    is_evicted = has_condition(observed.nodes[name].status.conditions, "DiskPressure") and not (
        any(pod.spec.node_name for pod in updated) or any(trial.state != INTERRUPTED for trial in trials)
    )
    absence = LOST if is_offline else _DISK_FULL if is_evicted else None
    has_switched = (
        is_recreating
        or bool(trials)
        or any(replica.revision == status.revision for replica in replicas)
        or (absence is not None and is_testing and _had_switched(before, status.revision))
        or (is_offline and is_testing and _has_left_with_change(workload, before, status=status))
        or (is_offline and is_testing and _has_equal_trial(workload, replicas))
        or (is_offline and is_testing and _has_left_before_reboot(observed, before))
    )
    doubt = None
    if is_testing and has_switched and failure is None:
        lost = None if before.proven else absence
        doubt = lost if absence else _doubt(observed, updated, trials=trials, before=before)
    elif status.phase == "Complete" and not (pin or failure):
        is_replaced = before.needs_repair and not (replicas or is_offline or is_catching_up)
        doubt = _late_doubt(observed, updated, is_replaced=is_replaced)
    is_kept = bool(replicas) and all(
        workload.is_same_on(name, each.revision, status.revision) for each in replicas
    )
    must_go_back = not pin and (
        failure is not None
        or any(
            each.revision != fallback and _is_abandoned(observed, each, status=status) for each in replicas
        )
    )
    may_wait = not (pin or must_go_back)
    works = not (is_offline or failure or doubt) and len(updated) == len(replicas)
    works = works and not any(map(needs_trial, updated))
    is_down = any(each.revision == fallback and observed.is_failing(each.pod) for each in replicas)
    return Member(
        node=observed.nodes[name],
        replicas=replicas,
        before=before,
        pin=pin,
        fallback=fallback,
        must_go_back=must_go_back,
        is_unaffected=is_unaffected,
        is_carried_over=before.carried_over and is_testing and bool(is_kept or trials or failure or doubt),
        was_down=before.was_down if has_switched or failure else is_down,
        needs_repair=(is_down and not trials)
        or (before.needs_repair and not _is_repaired(observed, replicas)),
        is_testing=is_testing,
        failure=failure,
        doubt=doubt,
        outage=doubt
        if doubt in {LOST, _DISK_FULL}
        else _outage(workload, observed.nodes[name], replicas=replicas, may_wait=may_wait),
        lacks_images=has_lost_old_pod or is_pull_overdue or is_replacing,
        has_started=has_switched or failure is not None,
        ready_seconds=(
            min(map(observed.soaked_seconds, updated), default=None)
            if works and all(map(observed.is_ready, updated))
            else None
        ),
    )


def _is_repaired(observed: ObservedRollout, replicas: Sequence[Replica]) -> bool:
    return bool(replicas) and all(observed.has_soaked(each.pod) for each in replicas)


def _fallback(
    observed: ObservedRollout,
    replicas: Sequence[Replica],
    *,
    status: StagedRolloutStatus,
    before: NodeProgress,
) -> str:
    """Return the last stable or pinned revision that has worked on a node."""
    stable = status.stable_revision
    usable = status.revisions.keys() - set(status.withdrawn_revisions)
    # A failed undo withdraws a revision that still works on the nodes that have never left it.
    known = before.fallback_revision
    is_failing = any(each.revision == known and observed.is_failing(each.pod) for each in replicas)
    if known not in (usable if is_failing else status.revisions):
        known = status.tested_revision if status.tested_revision in usable else ""
    working = {replica.revision for replica in replicas if observed.is_ready(replica.pod)}
    pin = observed.rollout.spec.pins.get(before.name, "")
    if pin in working & usable and pin != status.revision:
        return pin
    if known and observed.workload.is_same_on(before.name, known, stable):
        return stable
    # Being ready is not enough for a node that catches up, because it may have to go back during its soak.
    has_worked = before.soaked if known and stable == status.revision else stable in working
    return stable if has_worked else known


def _is_abandoned(observed: ObservedRollout, replica: Replica, *, status: StagedRolloutStatus) -> bool:
    """Return whether a pod's revision was withdrawn, or has failed after another one superseded it."""
    if replica.revision in status.withdrawn_revisions:
        return True
    is_superseded = replica.revision not in {status.revision, status.stable_revision}
    # The health of a pod is not measured during a trial, so a return that has begun must be finished.
    trial = replica.trial
    is_returning = trial is not None and trial.id != attempt_id(status, status.revision)
    return is_superseded and (
        is_returning or observed.is_down(replica.pod) or observed.has_crashed(replica.pod)
    )


def was_due(before: NodeProgress) -> bool:
    """Return whether the previous plan has given the new revision to a node."""
    if before.state in SKIPPED_NODE_STATES:
        return before.soaked or before.reason in {LOST.reason, _DISK_FULL.reason}
    return before.state not in {"Pending", "Reverting", "Pinned"}


def _had_switched(before: NodeProgress, revision: str) -> bool:
    return (
        (before.state == "Switching" and before.reason != "Canceling")
        or before.revision == revision
        or before.reason in {LOST.reason, _DISK_FULL.reason}
    )


def _has_left_with_change(workload: Workload, before: NodeProgress, *, status: StagedRolloutStatus) -> bool:
    """Return whether a node was just online with an unfinished revision whose change is still current."""
    revision = before.revision
    return (
        before.state in {"Downloading", "Waiting", "Reverting"}
        and is_newer(status, revision, than=status.stable_revision)
        and revision not in {before.fallback_revision, *status.withdrawn_revisions}
        and (
            has_images(workload, revision, images=images_of(workload, revision))
            or keeps_changed_setting(workload, revision, stable=status.stable_revision, node=before.name)
        )
    )


def _has_left_before_reboot(observed: ObservedRollout, before: NodeProgress) -> bool:
    """Return whether a power cut may have booted security updates whose trial was postponed."""
    # The node's report can be a minute late, but it also covers the updates of an earlier rollout.
    report = read_os_updates(observed.nodes[before.name].metadata.annotations)
    return (
        is_carrier(observed.workload.owner.metadata)
        and before.state in {"Downloading", "Waiting", "Switching"}
        and (before.has_begun or bool(report.reboot_required))
    )


def _has_equal_trial(workload: Workload, replicas: Sequence[Replica]) -> bool:
    """Return whether a node may still try a superseded revision that is the same on it as the current one."""
    return any(
        workload.is_same_on(replica.node, workload.revision_of(pod), workload.revision)
        for replica in replicas
        if replica.is_on_trial
        for pod in replica.successors
    )


def _doubt(
    observed: ObservedRollout,
    updated: Sequence[core_v1.Pod],
    *,
    trials: Sequence[Trial],
    before: NodeProgress,
) -> Obstacle | None:
    """Return the sign of trouble on an online node that has switched, but has not failed yet."""
    for trial in trials:
        if trial.state == pod_rollouts.POSTPONED:
            return Obstacle(trial.state, node_message(trial.message, trial.id))
    for pod in updated:
        health = observed.health[pod.metadata.uid]
        # A pod still looks ready for a while after it has disconnected its node.
        has_settled = observed.has_soaked(pod) and (before.soaked or before.name in observed.responded)
        if health.early_boots >= MAX_INTERRUPTIONS and not has_settled:
            return Obstacle(REBOOTING, f"The node has rebooted {health.early_boots} times since its update.")
        if health.suspensions >= MAX_INTERRUPTIONS and not (before.soaked or has_settled):
            # A fenced pod that disconnects its node is stopped before the server notices the outage.
            return Obstacle(
                SUSPENDED, f"The node keeps stopping pod {pod.metadata.name}. Check the pod's events."
            )
        was_running = before.soaked or health.restarts or health.interruptions
        if not health.is_ready and (was_running or observed.is_start_overdue(pod)):
            return Obstacle(UNHEALTHY, f"Pod {pod.metadata.name} is not ready.")
        if health.crashed_at is not None and not before.proven:
            return Obstacle(UNHEALTHY, f"A container of pod {pod.metadata.name} has restarted.")
    return None


def _late_doubt(
    observed: ObservedRollout, updated: Sequence[core_v1.Pod], *, is_replaced: bool
) -> Obstacle | None:
    """Return the sign of trouble with the revision of a complete rollout."""
    if is_replaced:
        return Obstacle(UNHEALTHY, "Its failing pod is being replaced.")
    if any(map(observed.is_failing, updated)):
        return Obstacle(UNHEALTHY, "Its pod is failing.")
    if any(map(observed.is_unready, updated)):
        # After an outage, the server cannot distinguish a broken pod from one that is starting.
        return Obstacle(UNHEALTHY, "Its pod is not ready.")
    return None


def _terminated_pods(observed: ObservedRollout, revision: str) -> dict[str, Obstacle]:
    """Return a failure for each node that has rejected or evicted a pod of `revision`."""
    found = {}
    for pod in without_successors(observed.workload.pods):
        if is_victim_of_full_disk(pod.status.message):
            continue
        health = observed.health.get(pod.metadata.uid)
        has_terminated = pod.status.phase in TERMINAL_PHASES and pod.status.reason not in _NODE_EVENTS
        if health is not None and health.revision == revision and has_terminated:
            message = node_message(f"Pod {pod.metadata.name} has failed: {pod.status.message}")
            found[pod.spec.node_name] = Obstacle("PodFailed", message)
    return found


def _reported_failure(replica: Replica, rollout_id: str) -> Obstacle | None:
    """Return the failure of a download or a trial."""
    trial = replica.trial
    if trial is not None and (trial.id, trial.state) == (rollout_id, pod_rollouts.ROLLED_BACK):
        return Obstacle(trial.state, node_message(trial.message, rollout_id))
    update = pod_rollouts.update_of(replica.pod)
    condition = pod_rollouts.update_condition(replica.pod)
    if update and update.id == rollout_id and condition and condition.reason == pod_rollouts.DOWNLOAD_FAILED:
        return Obstacle(condition.reason, node_message(condition.message, rollout_id))
    return None


def _pod_failure(observed: ObservedRollout, pod: core_v1.Pod, *, before: NodeProgress) -> Obstacle | None:
    """Return the failure of an updated pod that has passed its trial, or that had none."""
    name = pod.metadata.name
    if (reason := failure_of(pod.metadata, pod.status)) and observed.is_unready(pod):
        # The machine has given its verdict, so a boot is no excuse.
        return Obstacle(pod_rollouts.ROLLED_BACK, node_message(reason))
    if observed.has_crashed(pod) and not before.proven:
        return Obstacle("Crashed", f"A container of pod {name} exited after the pod had become ready.")
    if observed.is_start_overdue(pod) and before.name not in observed.responded:
        # A broken connection can stay unnoticed for longer than the timeout.
        return None
    if observed.is_overdue(pod) or (
        observed.is_down(pod) and not (before.proven or observed.shares_outage(pod))
    ):
        cause = "".join(f" ({reason})" for reason in sorted(waiting_reasons(pod) | container_causes(pod)))
        return Obstacle("NotReady", f"Pod {name} was not ready for {observed.age(pod):.0f} seconds{cause}.")
    if observed.health[pod.metadata.uid].interruptions >= MAX_INTERRUPTIONS:
        return Obstacle("Unstable", f"Pod {name} restarted or lost its readiness {MAX_INTERRUPTIONS} times.")
    return None


def _is_offline(node: core_v1.Node, replicas: Sequence[Replica]) -> bool:
    return not is_node_ready(node) or any(is_marked_not_ready(replica.pod) for replica in replicas)


def _outage(
    workload: Workload, node: core_v1.Node, *, replicas: Sequence[Replica], may_wait: bool
) -> Obstacle | None:
    """Return why a node cannot be updated. A cordon or a taint counts only if it need not go back."""
    if _is_offline(node, replicas):
        return Obstacle(NODE_OFFLINE, "The node is offline or not ready. It catches up when it returns.")
    is_outdated = not replicas or any(replica.revision != workload.revision for replica in replicas)
    if may_wait and is_outdated and has_condition(node.status.conditions, "DiskPressure"):
        # The node rejects even the pods that tolerate its taint, which would count against the revision.
        return Obstacle(UNSCHEDULABLE, "The node's disk is full. It catches up when it has room again.")
    if (
        may_wait
        and is_outdated
        and (missing := workload.missing_config(workload.revision, node.metadata.name))
    ):
        return Obstacle("ConfigMissing", missing)
    for replica in replicas if may_wait else ():
        fit = workload.fit_of(replica, workload.revision)
        if fit.destination is Destination.CLOSED:
            return Obstacle(UNSCHEDULABLE, fit.message)
    return None
