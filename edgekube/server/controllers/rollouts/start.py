"""Starts a new rollout when the revision has changed, and decides what it keeps from the previous one.

Any change makes a new revision, even an edit for a single node or a renewed Secret. That must not erase what
is known about the rest of the revision. The functions in this module do no I/O.
"""

import dataclasses
from collections import Counter
from collections.abc import Sequence

from msgspec.structs import replace

from edgekube.api.edge.staged_rollouts import writes_to_claim, writes_to_host
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.kinds.edgekube_rollouts_v1 import NodeProgress, StagedRolloutStatus
from edgekube.server.controllers.rollouts import host_changes, summary
from edgekube.server.controllers.rollouts.health import is_pull_delayed
from edgekube.server.controllers.rollouts.members import LOST
from edgekube.server.controllers.rollouts.observed import ObservedRollout, attempt_id, is_in_progress
from edgekube.server.controllers.rollouts.recreation import lost_nodes
from edgekube.server.controllers.rollouts.steps import cannot_start, node_message
from edgekube.server.controllers.rollouts.workload import (
    Replica,
    Trial,
    Workload,
    has_images,
    images_of,
    keeps_changed_setting,
    lacks_node,
    policy_name,
)


def current_status(observed: ObservedRollout, replicas: Sequence[Replica]) -> StagedRolloutStatus:
    """Return the stored status with the workload's current data, or the status of a new rollout."""
    status = _status_of_revision(observed, replicas)
    return _with_deferred_waves(observed, replicas, status=status) if status.waves_deferred else status


def with_continued_trials(
    observed: ObservedRollout, replicas: Sequence[Replica], *, status: StagedRolloutStatus
) -> list[Replica]:
    """Return the replicas, and count a trial toward the current revision if that is the same on its node.

    Canceling such a trial would lose its verdict, and give its place in the budget to another node.
    """
    workload = observed.workload
    carried_over = {node.name for node in status.nodes if node.carried_over}
    fallbacks = {node.name: node.fallback_revision for node in status.nodes}

    def is_catching_up(replica: Replica) -> bool:
        return (
            replica.node not in observed.rollout.spec.pins
            and replica.revision == fallbacks.get(replica.node)
            and workload.is_same_on(replica.node, status.stable_revision, status.revision)
        )

    def continued(replica: Replica) -> Replica:
        trial = replica.trial
        if trial is None or not (replica.node in carried_over or is_catching_up(replica)):
            return replica
        for revision in map(workload.revision_of, replica.successors):
            is_same = workload.is_same_on(replica.node, revision, status.revision)
            if is_same and trial.id == attempt_id(status, revision):
                message = node_message(trial.message, trial.id)
                current = Trial(attempt_id(status, status.revision), trial.state, message)
                return dataclasses.replace(replica, trial=current)
        return replica

    return [continued(replica) for replica in replicas]


def _with_deferred_waves(
    observed: ObservedRollout, replicas: Sequence[Replica], *, status: StagedRolloutStatus
) -> StagedRolloutStatus:
    """Start the waves of a revision that was released without pods, before it would start on several."""
    workload = observed.workload
    tested = status.tested_revision
    if status.phase == "RolledBack" or tested == status.revision or tested not in status.revisions:
        return replace(status, waves_deferred=False)
    size = len(replicas) + workload.missing if workload.daemon_nodes is None else len(workload.daemon_nodes)
    if status.phase == "Complete":
        if size <= 1 or observed.is_promoted:
            return status
        status = replace(
            status, phase="Progressing", stable_revision=tested, previous_revision=tested, waves=()
        )
    if any(each.revision != tested or each.pod.status.phase == "Running" for each in replicas):
        return replace(status, waves_deferred=False)
    if size == 0 or (replicas and _needs_new_revision(workload, replicas, status=status)):
        return replace(status, phase="Complete", stable_revision=status.revision, waves_deferred=size == 0)
    return status


def has_data(workload: Workload) -> bool:
    """Return whether the current revision can write to a claim or to a host path."""
    spec = workload.new_pod(workload.revision, "").spec
    return writes_to_claim(spec) or writes_to_host(spec)


def _is_recreating(workload: Workload, status: StagedRolloutStatus) -> bool:
    """Return whether a pod that has worked is being deleted, although the workload still needs it."""
    # A deleted pod ends at once, but can remain for as long as its volume moves.
    phases = {"Running", *(TERMINAL_PHASES if status.tested_revision else ())}
    return bool(workload.missing > 0 or workload.daemon_nodes) and any(
        pod.metadata.deletion_timestamp and pod.status.phase in phases for pod in workload.pods
    )


def _needs_new_revision(
    workload: Workload, replicas: Sequence[Replica], *, status: StagedRolloutStatus
) -> bool:
    """Return whether no pod can start, even after a drain or an outage, or with the stable revision."""

    def only_waits(replica: Replica) -> bool:
        return bool(status.tested_revision) and (
            is_pull_delayed(replica.pod) or lacks_node(workload, replica.pod, even_with=workload.revision)
        )

    def can_go_back(replica: Replica) -> bool:
        is_tested = status.tested_revision == status.stable_revision != ""
        return is_tested and bool(replica.pod.spec.node_name) and replica.revision != status.stable_revision

    return all(cannot_start(each.pod) and not (only_waits(each) or can_go_back(each)) for each in replicas)


def _status_of_revision(observed: ObservedRollout, replicas: Sequence[Replica]) -> StagedRolloutStatus:
    workload = observed.workload
    rollout = observed.rollout
    old = rollout.status
    stable = old.stable_revision
    if stable not in workload.revisions:
        stable = _most_common_revision(observed, replicas)
    earlier = (each for each in old.stable_order if each != stable and each in workload.revisions)
    status = replace(
        old,
        workload_kind=workload.owner.kind,
        workload_name=workload.owner.metadata.name,
        workload_generation=workload.generation,
        observed_generation=rollout.metadata.generation or 0,
        policy=policy_name(workload.owner),
        revision=workload.revision,
        stable_revision=stable,
        stable_order=(*earlier, stable),
        revisions=dict(workload.revisions),
        attempt=rollout.spec.attempt,
        images=images_of(workload, workload.revision),
        needs_pods=bool(replicas or workload.missing > 0 or workload.daemon_nodes or workload.tainted_nodes),
    )
    if old.revision == workload.revision and old.attempt == rollout.spec.attempt:
        return status
    if old.revision == workload.revision and old.phase != "RolledBack":
        retried = (_restarted(node, old) if node.state == "Failed" else node for node in old.nodes)
        return replace(status, nodes=tuple(retried))
    is_stranded = workload.missing > 0 and not replicas and bool(lost_nodes(old))
    # Waves protect nothing if no pod can run, as after a typo in the first version of a workload. If an
    # earlier revision has worked, the nodes count as catching up, so they can still go back.
    is_needless = stable == workload.revision or (
        not (old.replacements or workload.has_excluded_pods or _is_recreating(workload, old) or is_stranded)
        and _needs_new_revision(workload, replicas, status=old)
    )
    is_undone = stable == workload.revision and old.phase != "Complete"
    withdrawn = {*old.withdrawn_revisions, old.revision} if is_undone else set(old.withdrawn_revisions)
    known = {*workload.revisions, *(replica.revision for replica in replicas)}
    is_edit = not is_needless and old.attempt == rollout.spec.attempt
    keeps_images = is_edit and has_images(workload, old.revision, images=old.images)
    # The stored progress of the nodes can be a few seconds old.
    updated = {
        replica.node
        for replica in replicas
        if replica.revision == old.revision
        or (replica.trial and replica.trial.id == attempt_id(old, old.revision))
    }
    status = replace(
        status,
        repeats=old.repeats + (workload.revision in old.revisions and workload.revision != stable),
        phase="Complete" if is_needless else "Progressing",
        stable_revision=workload.revision if is_needless else stable,
        previous_revision=stable,
        # The owner may have stopped the app to convert its data, which the previous revision must not open.
        waves_deferred=is_needless and not replicas and not has_data(workload),
        withdrawn_revisions=tuple(sorted((withdrawn & known) - {workload.revision})),
        # The revision that has written this data may have disconnected its node, so it must not start again.
        data_revisions=dict.fromkeys(old.data_revisions, workload.revision)
        if is_stranded
        else old.data_revisions,
        started_at=observed.timestamp,
        waves=(),
        nodes=tuple(
            _after_edit(workload, node, old=old, is_updated=node.name in updated, keeps_images=keeps_images)
            if is_edit
            else _restarted(node, old)
            for node in old.nodes
        ),
    )
    status = host_changes.with_unproven_nodes(workload, status, old=old)
    if (
        keeps_images
        and old.reason == "Aborted"
        and not has_images(workload, stable, images=images_of(workload, stable))
    ):
        cause = "Its images belong to an aborted rollout. Run `edgekube rollout undo` or `resume`."
        return summary.rolled_back(status, "Aborted", cause=cause)
    if (
        is_edit
        and old.reason == "Aborted"
        and any(
            workload.is_same_on(replica.node, old.revision, workload.revision)
            and not workload.is_same_on(replica.node, stable, workload.revision)
            for replica in replicas
        )
    ):
        cause = "It contains the change of an aborted rollout. Run `edgekube rollout undo` or `resume`."
        return summary.rolled_back(status, "Aborted", cause=cause)
    return status


def _after_edit(
    workload: Workload, node: NodeProgress, *, old: StagedRolloutStatus, is_updated: bool, keeps_images: bool
) -> NodeProgress:
    """Return a node's first entry in the rollout of a changed revision."""
    has_result = node.state == "Failed" or (
        is_in_progress(old) and (is_updated or node.revision == old.revision or node.carried_over)
    )
    if has_result and workload.is_same_on(node.name, old.revision, workload.revision):
        return replace(node, wave="", carried_over=True)
    if node.reason == LOST.reason and (
        keeps_images
        or keeps_changed_setting(workload, old.revision, stable=old.stable_revision, node=node.name)
    ):
        return replace(_restarted(node, old), state="Offline", reason=LOST.reason, carried_over=True)
    return _restarted(node, old)


def _restarted(node: NodeProgress, old: StagedRolloutStatus) -> NodeProgress:
    """Return the part of a node's progress that outlasts a rollout."""
    fallback = old.stable_revision if node.soaked and old.phase == "Complete" else node.fallback_revision
    return NodeProgress(
        name=node.name,
        state="Pending",
        has_run=node.has_run,
        needs_repair=node.needs_repair,
        fallback_revision=fallback,
        fallback_failed=node.fallback_failed,
    )


def _most_common_revision(observed: ObservedRollout, replicas: Sequence[Replica]) -> str:
    """Choose the stable revision of a workload that has none, such as one that has just opted in."""
    workload = observed.workload
    known = [replica for replica in replicas if replica.revision in workload.revisions]
    ready = [replica for replica in known if observed.is_ready(replica.pod)]
    counts = Counter(replica.revision for replica in ready or known)
    return max(
        counts,
        key=lambda revision: (counts[revision], -workload.revisions[revision]),
        default=workload.revision,
    )
