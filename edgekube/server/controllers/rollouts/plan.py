"""Decides the next steps of a staged rollout, and computes its new status.

Each call goes through these stages:

1. Start a new rollout if the template has changed or the owner has requested a retry.
2. Collect the failed nodes, and roll back if there are too many or the owner has aborted the rollout. Wait if
   too many nodes are offline or unhealthy after their update.
3. Assign the nodes to waves, which determines the revision that each node must run.
4. Move each pod toward that revision, within the workload's `maxUnavailable`.
5. Finish the current wave if its nodes have passed the soak and still respond. The next call opens the
   following wave.

The functions in this module do no I/O.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from edgekube.api.edge import pod_rollouts
from edgekube.api.edge.host_changes import is_carrier
from edgekube.api.edge.staged_rollouts import AWAITS_REPAIR, CATCH_UP_FAILED, UNSCHEDULABLE
from edgekube.api.kinds.edgekube_rollouts_v1 import (
    LAST_WAVE,
    NodeProgress,
    StagedRolloutStatus,
    Wave,
)
from edgekube.api.types import apps_v1
from edgekube.server.controllers.nodes.health import is_node_ready
from edgekube.server.controllers.rollouts import (
    budget,
    downgrades,
    host_changes,
    replacements,
    start,
    summary,
)
from edgekube.server.controllers.rollouts.members import (
    REBOOTING,
    SUSPENDED,
    Member,
    absent_nodes,
    members_of,
    was_due,
)
from edgekube.server.controllers.rollouts.observed import (
    WITNESS_SECONDS,
    ObservedRollout,
    attempt_id,
    is_in_progress,
)
from edgekube.server.controllers.rollouts.progress import is_soak_over, node_progress
from edgekube.server.controllers.rollouts.recreation import data_revision
from edgekube.server.controllers.rollouts.steps import (
    REPLACEMENTS,
    Action,
    Decision,
    Goal,
    Step,
    cannot_start,
    decide,
)
from edgekube.server.controllers.rollouts.waves import Candidate
from edgekube.server.controllers.rollouts.workload import (
    Replica,
    Workload,
    policy_name,
    replicas_of,
)

STALL_SECONDS = 120.0
"""The time beyond the longest possible trial after which a rollout without progress is reported."""
_NO_CAPACITY = Decision(
    "Waiting", "MaxUnavailable", "The workload's maxUnavailable allows no further update."
)
_OTHER_SERVER = Decision("Waiting", "OtherServer", "Another server is being changed, or it is offline.")
_STARTING = Decision("Waiting", "PodNotRunning", "The node's present pod must start first.")
_ORDERED = Decision(
    "Waiting",
    "OrderedReady",
    "The pod is not recreated while an earlier pod has no online node, because the StatefulSet's "
    "podManagementPolicy is OrderedReady.",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The new status of a rollout, and the changes to its pods. The status must be stored first."""

    status: StagedRolloutStatus
    steps: Sequence[Step]
    revisions: Mapping[str, str]
    """The revision that each node must run. Other nodes must run the stable revision."""
    recovering: frozenset[str]
    """The nodes that leave a revision that does not work."""
    lost: frozenset[str]
    """The nodes that the revision may have disconnected, if it must not risk a further one."""
    pings: frozenset[str]
    """The nodes that must respond before their last reports count as evidence."""
    witnesses: frozenset[str]
    """The nodes that must respond before a working pod is recreated with an untested revision."""
    requeue_after: float | None


def plan(observed: ObservedRollout) -> Plan:
    """Plan the next steps of a staged rollout."""
    replicas = replicas_of(observed.workload)
    status = start.current_status(observed, replicas)
    replicas = start.with_continued_trials(observed, replicas, status=status)
    owed = replacements.owed_pods(observed, replicas, status=status)
    members = members_of(observed, replicas, status=status, owed=owed)
    missed = budget.missed_failure(observed, members, status=status)
    members = budget.with_older_nodes_kept(observed, members, missed=missed)
    if any(member.fallback == status.stable_revision for member in members.values()):
        status = replace(status, tested_revision=status.stable_revision)
    failure = budget.excess_failure(observed, members)
    status = _end_early(observed, members, status=status, failure=failure)
    halt = _halt(observed, catch_up_failure=failure if status.phase == "Complete" else "")
    hold = budget.hold(observed, members)
    waves = host_changes.with_server_waves(observed, _waves(observed, status), members=members, status=status)
    finished = {wave.name for wave in status.waves if wave.phase == "Complete"}
    unfinished = (index for index, wave in enumerate(waves) if wave.name not in finished)
    current = len(waves) if status.phase == "Complete" else next(unfinished, len(waves) - 1)
    later = {wave.name for wave in waves[current + 1 :]}
    early = {
        name for name, member in members.items() if member.before.wave in later and _has_guest(member, status)
    }
    former = {name: wave for name, wave in status.former_waves.items() if wave in finished}
    former |= {node.name: node.wave for node in status.nodes if node.wave in finished}
    assigned = host_changes.assign_with_servers(
        waves, _candidates(observed, members, early=early, former=former), current=current
    )
    opened = {wave.name for wave in waves[: current + 1]}
    usable = {name for name, member in members.items() if member.outage is None}
    busy = _unavailable(observed, replicas, status=status, usable=usable, owed=owed)
    # The failure budget covers only the current revision, so an open or failed trial holds these nodes.
    is_catching_up = any(
        replica.trial and host_changes.catches_up_after_rollback(observed, member, status=status)
        for member in members.values()
        for replica in member.replicas
    )
    # Such a pod ignores a cordon or a taint, which only a rollback may do.
    returning = {node for name, node in owed.items() if name in status.returning_pods}
    goals = {
        name: _goal(
            observed,
            member,
            status=status,
            is_open=assigned.get(name) in opened and name not in returning,
            is_halted=bool(halt),
            is_held=bool(hold) or is_catching_up or _lacks_capacity(observed.workload, member, busy=busy),
        )
        for name, member in members.items()
    }
    guests = {
        each.pod.metadata.uid
        for each in replicas
        if each.node in early and each.revision == status.revision and not members[each.node].lacks_images
    }
    protected = {
        uid
        for name, member in members.items()
        for uid in downgrades.protected_pods(observed, member, status=status, goal=goals[name].revision)
    }
    decisions = _decisions(observed, replicas, goals=goals, kept=guests | protected, busy=busy)
    steps = [
        Step(decision.action, replica, goals[replica.node])
        for replica in replicas
        if (decision := decisions.get(replica.pod.metadata.uid)) and decision.action
    ]
    nodes = tuple(
        downgrades.with_protection(
            node_progress(observed, member, status=status, goal=goals[name], decisions=decisions),
            member,
            protected=protected,
        )
        for name, member in members.items()
    )
    status = replace(
        status,
        nodes=tuple(replace(node, wave=assigned.get(node.name, "")) for node in nodes),
        former_waves={
            name: wave
            for name, wave in former.items()
            if name in observed.nodes and name not in assigned and is_in_progress(status)
        },
        absent_nodes=absent_nodes(observed, members, status=status),
    )
    status = replacements.with_replacements(
        status,
        owed,
        inherited=replacements.pods_with_state(
            observed, replicas, status=status, goals=goals, protected=protected
        ),
        steps=steps,
        members=members,
        older_nodes=missed.older_nodes,
        is_catch_up_held=status.phase == "Complete" and bool(halt or hold),
    )
    halt = (
        halt or _rejection(observed) or hold or _unschedulable(status.nodes) or _stall(observed, status.nodes)
    )
    if not (halt or members) and status.waves_deferred and is_in_progress(status):
        halt = summary.Halt("Progressing", "", "The pods start with the stable revision first.")
    updated = {name for name, member in members.items() if member.is_testing and member.is_ready_for(0)}
    evidence = _evidence(observed, members, nodes=nodes, updated=updated)
    pings = {node.name for node in nodes if not node.soaked and is_soak_over(observed, members[node.name])}
    pings |= {name for name, member in members.items() if _awaits_verdict(observed, member)}
    may_finish = is_in_progress(status) and halt is None and not evidence.is_confirmed
    if may_finish and summary.has_passed(status.nodes, waves[current].name, successes=evidence.successes):
        pings |= updated
    names = [wave.name for wave in waves]
    return Plan(
        status=summary.summarize(status, names, current=current, halt=halt, evidence=evidence),
        steps=[*steps, *_unplaced_steps(replicas, status)],
        revisions={name: goal.revision for name, goal in goals.items()},
        recovering=frozenset(name for name, goal in goals.items() if goal.is_recovery),
        lost=budget.excess_losses(members, hold),
        pings=frozenset(pings),
        witnesses=_witnesses(observed, members),
        requeue_after=_next_deadline(observed, replicas, nodes=nodes, members=members),
    )


def active_nodes(nodes: Sequence[NodeProgress]) -> tuple[NodeProgress, ...]:
    """Return the nodes whose state must change soon. Downloads and windows may take any time."""
    patient = {
        pod_rollouts.DOWNLOADING,
        pod_rollouts.DOWNLOAD_DEFERRED,
        pod_rollouts.DOWNLOAD_BLOCKED,
        pod_rollouts.OUTSIDE_WINDOW,
        "Paused",
    }
    states = {"Downloading", "Waiting", "Switching", "Reverting"}
    return tuple(node for node in nodes if node.state in states and node.reason not in patient)


def _end_early(
    observed: ObservedRollout, members: Mapping[str, Member], *, status: StagedRolloutStatus, failure: str
) -> StagedRolloutStatus:
    """Roll back after an abort or too many failures, and complete a rollout that affects no node."""
    tested = status.tested_revision
    is_untested = status.phase == "Complete" and tested != status.revision and tested in status.revisions
    if is_untested and (cause := failure or budget.total_failure(members)):
        # The revision became stable without waves, because no pod was running. It has never worked.
        return summary.rolled_back(replace(status, stable_revision=tested), "TooManyFailures", cause=cause)
    if status.reason != CATCH_UP_FAILED and (
        cause := host_changes.failure_after_rollback(observed, members, status=status)
    ):
        # An abort alone is not listed as a problem.
        status = replace(status, reason=CATCH_UP_FAILED, message=f"{status.message} {cause}")
    if not is_in_progress(status):
        return status
    if observed.rollout.spec.aborted_revision == status.revision:
        return summary.rolled_back(status, "Aborted", cause="The rollout was aborted.")
    if failure:
        return summary.rolled_back(status, "TooManyFailures", cause=failure)
    if members and all(member.is_unaffected for member in members.values()):
        return replace(status, phase="Complete", stable_revision=status.revision)
    return status


def _halt(observed: ObservedRollout, *, catch_up_failure: str) -> summary.Halt | None:
    """Return the reason why no further pod may be updated, or None if there is none."""
    workload = observed.workload
    if observed.policy is None:
        name = policy_name(workload.owner)
        message = f"RolloutPolicy {name} does not exist in this namespace. Create it to continue."
        return summary.Halt("Blocked", "PolicyNotFound", message)
    if catch_up_failure:
        message = (
            f"No further node catches up. {catch_up_failure} Undo the change, pin that node, or retry with "
            "`edgekube rollout resume`."
        )
        return summary.Halt("Blocked", "TooManyFailures", message)
    if workload.suspension:
        return summary.Halt("Paused", "WorkloadPaused", workload.suspension)
    if observed.rollout.spec.paused:
        return summary.Halt("Paused", "Paused", "The rollout is paused.")
    return None


def _rejection(observed: ObservedRollout) -> summary.Halt | None:
    if not observed.refusal:
        return None
    return summary.Halt("Blocked", "Rejected", f"The API server rejects the update: {observed.refusal}")


def _unschedulable(nodes: Sequence[NodeProgress]) -> summary.Halt | None:
    node = next((each for each in nodes if (each.state, each.reason) == ("Waiting", UNSCHEDULABLE)), None)
    return summary.Halt("Blocked", UNSCHEDULABLE, f"Node {node.name}: {node.message}") if node else None


def _stall(observed: ObservedRollout, nodes: Sequence[NodeProgress]) -> summary.Halt | None:
    """Report nodes that have not moved for longer than any step can take, whatever the cause is."""
    # The nodes that wait are usually waiting for one that switches.
    node = min(active_nodes(nodes), key=lambda each: each.state == "Waiting", default=None)
    if node is None or observed.idle_seconds < _stall_seconds(observed):
        return None
    return summary.Halt("Blocked", "Stalled", f"Node {node.name} makes no progress. {node.message}")


def _stall_seconds(observed: ObservedRollout) -> float:
    return observed.rules.ready_timeout_seconds + observed.min_ready_seconds + STALL_SECONDS


def _witnesses(observed: ObservedRollout, members: Mapping[str, Member]) -> frozenset[str]:
    """Return the soaking nodes with an updated pod that no longer counts against `maxUnavailable`."""
    return frozenset(
        name
        for name, member in members.items()
        if member.is_testing and not (member.before.soaked or member.outage or member.failure)
        for replica in member.replicas
        if replica.revision == observed.workload.revision
        and observed.is_ready(replica.pod)
        and observed.age(replica.pod) >= observed.min_ready_seconds
    )


def _awaits_verdict(observed: ObservedRollout, member: Member) -> bool:
    """Return whether a response to a ping ends a doubt, or fails a node because of `readyTimeoutSeconds`."""
    is_restarting = member.doubt is not None and member.doubt.reason in {REBOOTING, SUSPENDED}
    if is_restarting and all(observed.has_soaked(each.pod) for each in member.replicas):
        return True
    return (
        member.is_testing
        and member.failure is None
        and any(
            each.revision == observed.workload.revision and observed.is_start_overdue(each.pod)
            for each in member.replicas
            if not each.is_on_trial
        )
    )


def _evidence(
    observed: ObservedRollout,
    members: Mapping[str, Member],
    *,
    nodes: Sequence[NodeProgress],
    updated: set[str],
) -> summary.Evidence:
    # After an outage of the server, the first node that returns must not finish the wave for all others.
    seconds = min(observed.soak_seconds, WITNESS_SECONDS)
    return summary.Evidence(
        successes=frozenset(
            node.name
            for node in nodes
            if node.soaked
            and node.name in updated
            and all(observed.age(each.pod) >= seconds for each in members[node.name].replicas)
        ),
        is_confirmed=updated <= observed.responded,
        intermittent=frozenset(
            name for name, member in members.items() if budget.is_intermittent(member.node)
        ),
    )


def _waves(observed: ObservedRollout, status: StagedRolloutStatus) -> list[Wave]:
    if observed.policy is None:
        # Keep the finished waves, so that the rollout continues where it was when the policy returns.
        names = (wave.name for wave in status.waves if not wave.name.startswith(host_changes.SERVER_WAVE))
        named = tuple(Wave(name=name, nodes=0) for name in names if name != LAST_WAVE)
        return [*named, Wave(name=LAST_WAVE)]
    if observed.is_promoted:
        return [Wave(name=LAST_WAVE)]
    return [*observed.policy.waves, Wave(name=LAST_WAVE)]


def _has_guest(member: Member, status: StagedRolloutStatus) -> bool:
    """Return whether a pod of the new revision may have moved to a node that has older pods of its own.

    The guest must not be downgraded. But if its node joined the wave, the node's own pods would be updated,
    and could move to further nodes in turn.
    """
    return (
        is_in_progress(status)
        and member.is_testing
        and member.failure is None
        and not any(replica.is_on_trial for replica in member.replicas)
        and {replica.revision == status.revision for replica in member.replicas} == {True, False}
    )


def _candidates(
    observed: ObservedRollout,
    members: Mapping[str, Member],
    *,
    early: Collection[str],
    former: Mapping[str, str],
) -> list[Candidate]:
    """Return the nodes to assign to waves, and prefer those whose pods are already disturbed.

    The broken pods of a StatefulSet can use up `maxUnavailable`, so that no ready pod could test their fix.
    `former` has the members of the finished waves. One that returns must not count for a second wave.
    """
    workload = observed.workload
    excused = budget.excused_nodes(members)
    broken = [
        replica.node
        for member in members.values()
        for replica in member.replicas
        if isinstance(workload.owner, apps_v1.StatefulSet) and observed.is_failing(replica.pod)
    ]
    canaries = budget.superseded_canaries(observed, members)
    disturbed = canaries.union(broken)
    return [
        Candidate(
            name=name,
            labels=member.node.metadata.labels,
            is_usable=member.outage is None,
            has_started=member.has_started and name not in early,
            wave=former.get(name, member.before.wave),
            has_begun=member.before.has_begun,
            is_preferred=name in disturbed or any(replica.is_on_trial for replica in member.replicas),
            blocks_others=name in canaries or (name in broken and len(broken) >= workload.max_unavailable),
            needs_repair=member.needs_repair,
            awaits_repair=member.awaits_repair,
        )
        for name, member in members.items()
        if not (member.pin or member.is_unaffected or member.is_carried_over or name in excused)
    ]


def _lacks_capacity(workload: Workload, member: Member, *, busy: int) -> bool:
    """Return whether a node without a pod would exceed `maxUnavailable` by starting the new revision.

    A pod with data is exempt, because the new revision may have written that data earlier.
    """
    return busy >= workload.max_unavailable and not (
        member.replicas or was_due(member.before) or start.has_data(workload)
    )


def _goal(
    observed: ObservedRollout,
    member: Member,
    *,
    status: StagedRolloutStatus,
    is_open: bool,
    is_halted: bool,
    is_held: bool,
) -> Goal:
    """Return the revision that a node must run, and the conditions for getting it.

    Args:
        is_open: Whether the node's wave has started.
        is_halted: Whether the rollout is paused or stopped.
        is_held: Whether the node waits for other nodes. That is often brief, so downloads continue.
    """
    revisions = observed.workload.revisions
    fallback = member.fallback or status.stable_revision
    if member.pin in revisions:
        revision = member.pin
    elif member.pin:
        known = (replica.revision for replica in member.replicas if replica.revision in revisions)
        revision = next(known, status.stable_revision)
    elif host_changes.catches_up_after_rollback(observed, member, status=status):
        revision = status.stable_revision
    elif status.phase == "RolledBack" or member.failure or member.lacks_images:
        revision = fallback
    elif member.is_carried_over or _is_finishing_catch_up(member, status):
        revision = status.revision
    else:
        # Going back needs no download, so it ends an outage sooner than going forward does.
        goes_back_first = member.must_go_back and bool(member.fallback) and not member.before.fallback_failed
        is_closed = member.outage is not None and member.outage.reason in {UNSCHEDULABLE, AWAITS_REPAIR}
        must_wait = is_halted or goes_back_first or ((is_held or is_closed) and not member.replicas)
        # A pod without a predecessor would change its machine at once, even outside the window.
        must_wait |= is_carrier(observed.workload.owner.metadata) and not (
            member.replicas or was_due(member.before)
        )
        revision = status.revision if is_open and (member.has_started or not must_wait) else fallback
    is_down = any(
        replica.revision != revision and observed.is_down(replica.pod) for replica in member.replicas
    )
    # The members were collected before this plan decided to roll back.
    is_withdrawn = status.phase == "RolledBack" and member.has_started and not member.pin
    is_recovery = member.must_go_back or is_withdrawn or is_down
    is_going_back = is_recovery and revision == fallback
    is_idle = bool(member.replicas) and all(observed.is_out_of_service(each.pod) for each in member.replicas)
    is_urgent = is_recovery or is_idle or observed.is_promoted
    if is_carrier(observed.workload.owner.metadata):
        # A broken carrier does not mean that the node's apps are down, so the window still protects them.
        # It also protects a node that returns or joins long after a promotion.
        is_urgent = is_going_back or (observed.is_promoted and is_in_progress(status))
    # A node that waits for its wave gets missing security updates in that wave.
    is_parked = revision == fallback and (bool(member.pin) or is_in_progress(status))
    return Goal(
        revision=revision,
        id=attempt_id(status, revision),
        window=None if is_urgent else observed.rules.maintenance_window,
        is_recovery=is_recovery,
        is_untested=revision != fallback,
        may_reboot=not (is_going_back or is_parked),
        may_start=member.outage is None
        and (is_going_back or not (is_halted or (is_held and not member.pin))),
    )


def _is_finishing_catch_up(member: Member, status: StagedRolloutStatus) -> bool:
    """Return whether a node has a trial that began before an edit for other nodes."""
    rollout_id = attempt_id(status, status.revision)
    return member.is_unaffected and any(
        each.trial and each.trial.id == rollout_id for each in member.replicas
    )


def _decisions(
    observed: ObservedRollout,
    replicas: Sequence[Replica],
    *,
    goals: Mapping[str, Goal],
    kept: Collection[str],
    busy: int,
) -> dict[str, Decision]:
    """Return a decision for each pod that has not reached its goal, by UID.

    `busy` is the number of replicas that already count against `maxUnavailable`. Replacing a broken pod
    does not count. `kept` holds the UIDs of the pods that keep their revision in any case.
    """
    workload = observed.workload
    # An OrderedReady StatefulSet keeps a working pod while one with a lower ordinal is offline.
    offline = (
        index for index, each in enumerate(replicas) if not observed.health[each.pod.metadata.uid].is_online
    )
    lowest_offline = max(offline, default=0) if _is_ordered(workload) else 0
    servers = {name for name in goals if host_changes.is_server(observed, name)}
    busy_servers = {
        each.node
        for each in replicas
        if each.node in servers and (each.is_on_trial or not observed.health[each.pod.metadata.uid].is_online)
    }
    decisions = {}
    for index, replica in enumerate(replicas):
        if replica.node not in goals or replica.pod.metadata.uid in kept:
            continue
        pod = replica.pod
        decision = decide(workload, replica, goal=goals[replica.node], is_overdue=observed.is_overdue(pod))
        if decision is None:
            continue
        is_update = (
            decision.action in {Action.DOWNLOAD, *REPLACEMENTS} and not goals[replica.node].is_recovery
        )
        if (is_update or decision.action is Action.RECREATE) and host_changes.must_run_first(
            observed, replica
        ):
            decision = _STARTING
        if decision.action in REPLACEMENTS and replica.node in servers:
            if busy_servers:
                decision = _OTHER_SERVER
            busy_servers.add(replica.node)
        works = observed.is_ready(pod) or (observed.is_starting(pod) and not goals[replica.node].is_recovery)
        if decision.action in REPLACEMENTS and works:
            if (
                decision.action is Action.RECREATE
                and index < lowest_offline
                and not goals[replica.node].is_recovery
            ):
                decision = _ORDERED
            elif busy >= workload.max_unavailable:
                decision = _NO_CAPACITY
            else:
                busy += 1
        decisions[pod.metadata.uid] = decision
    return decisions


def _is_ordered(workload: Workload) -> bool:
    owner = workload.owner
    return isinstance(owner, apps_v1.StatefulSet) and owner.spec.pod_management_policy != "Parallel"


def _unavailable(
    observed: ObservedRollout,
    replicas: Sequence[Replica],
    *,
    status: StagedRolloutStatus,
    usable: Collection[str],
    owed: Mapping[str, str],
) -> int:
    """Count the replicas on usable nodes that count against `maxUnavailable`.

    For a DaemonSet or a Deployment, these are only the pods that are being replaced or are starting. A broken
    pod in a later wave would otherwise block the rollout that may repair it. For a StatefulSet, every pod
    that is not ready counts, because its replicas may need a quorum.
    """
    workload = observed.workload
    is_strict = isinstance(workload.owner, apps_v1.StatefulSet)
    incoming = status.stable_revision if status.phase == "RolledBack" else status.revision
    count = sum(node in usable for node in owed.values())
    if is_strict:
        stranded = sum(
            pod.spec.node_name not in observed.nodes or not is_node_ready(observed.nodes[pod.spec.node_name])
            for pod in workload.pods
            if pod.metadata.deletion_timestamp
        )
        count = max(count, workload.missing - stranded)
    for replica in replicas:
        if replica.node not in usable:
            continue
        pod = replica.pod
        is_new = replica.revision == incoming
        if replica.is_on_trial:
            count += 1
        elif observed.is_ready(pod):
            count += is_new and observed.age(pod) < observed.min_ready_seconds
        else:
            count += is_strict or (is_new and not observed.is_overdue(pod))
    return count


def _unplaced_steps(replicas: Sequence[Replica], status: StagedRolloutStatus) -> list[Step]:
    """Recreate the pods that fit on no node and have neither the stable revision nor that of their data."""
    goal = Goal(revision=status.stable_revision, id=attempt_id(status, status.stable_revision))
    return [
        Step(Action.RECREATE, replica, goal)
        for replica in replicas
        if not replica.node
        and replica.revision not in {goal.revision, data_revision(status, replica.pod)}
        and cannot_start(replica.pod)
    ]


def _next_deadline(
    observed: ObservedRollout,
    replicas: Sequence[Replica],
    *,
    nodes: Sequence[NodeProgress],
    members: Mapping[str, Member],
) -> float | None:
    """Return the seconds after which the plan changes even if no object does."""
    remaining = [time - observed.now for replica in replicas for time in observed.deadlines(replica.pod)]
    remaining += [host_changes.remaining_restart_seconds(observed, member) for member in members.values()]
    if active_nodes(nodes):
        remaining.append(_stall_seconds(observed) - observed.idle_seconds)
    return min((seconds for seconds in remaining if seconds > 0), default=None)
