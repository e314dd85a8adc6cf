"""Decide whether a rollout is complete, is making progress, or needs the owner.

`read_state` sends the requests. The other functions do no I/O.
"""

import time
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from edgekube.api.edge.node_conditions import NODE_NOT_READY
from edgekube.api.edge.pod_rollouts import only_downloads, replacement_of
from edgekube.api.edge.problems import ListedProblem
from edgekube.api.edge.staged_rollouts import NODE_OFFLINE, SKIPPED_NODE_STATES, update_state
from edgekube.api.errors import Forbidden, StatusError
from edgekube.api.helpers import selectors
from edgekube.api.helpers.conditions import has_condition
from edgekube.api.helpers.node_affinity import matches_node
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.helpers.rollouts import Workload, ready_and_desired, remaining_work, rollout_obstacle
from edgekube.api.kinds.edgekube_rollouts_v1 import NodeProgress, StagedRolloutStatus
from edgekube.api.types.apps_v1 import DaemonSet, DaemonSetStatus, Deployment, StatefulSet
from edgekube.api.types.core_v1 import Node, Pod
from edgekube.cli.problem_list import read_problems
from edgekube.cli.rollout.workloads import Target
from edgekube.cli.session import Session
from edgekube.lib.clock import parse_time
from edgekube.lib.problems import Subject

SLOW_START_REASONS = frozenset({"ProbeFailed", "InitContainerWaiting", "PodNotReady"})
SLOW_START_SECONDS = 600.0
"""The time for which such a problem may be only a slow start. It is a Deployment's default deadline."""
DEADLINE_REASONS = frozenset({"NewReplicaSetCreated", "FoundNewReplicaSet", "ReplicaSetUpdated"})
"""The reasons of a Deployment's condition while the server applies its own deadline."""


class Evidence(NamedTuple):
    """The objects that explain why a workload lacks ready pods.

    A field is empty if the decision does not need it, or if the user may not read it.

    Attributes:
        problems: The problems of the workload, including the silenced ones.
        pods: The pods that the workload selects.
        nodes: All nodes.
        now: The current Unix time.
    """

    problems: Sequence[ListedProblem] = ()
    pods: Sequence[Pod] = ()
    nodes: Sequence[Node] = ()
    now: float = 0.0


def read_state(session: Session, target: Target) -> tuple[str, str]:
    """Read the evidence that `state_of` needs for a workload, and return its result."""
    workload = target.workload
    ready, desired = ready_and_desired(workload)
    if ready >= desired > 0 or not _is_released(target):
        return state_of(target, Evidence())
    subject = Subject(type(workload).__name__, target.name.namespace, target.name.name)
    problems: list[ListedProblem] = []
    pods: list[Pod] = []
    nodes: list[Node] = []
    with suppress(StatusError):
        listed, _ = read_problems(session, subject.namespace)
        problems = [each for each in listed.items if each.subject == subject]
    staged_nodes = target.rollout.status.nodes if target.rollout else ()
    with suppress(Forbidden):
        if isinstance(workload, DaemonSet) and not desired:
            nodes = msgspec.convert(session.get("/api/v1/nodes")["items"], list[Node])
        elif any(map(_is_excused, staged_nodes)) or any(each.reason == NODE_NOT_READY for each in problems):
            pods = _read_pods(session, workload)
    return state_of(target, Evidence(problems, pods, nodes, time.time()))


def _read_pods(session: Session, workload: Workload) -> list[Pod]:
    selector = workload.spec.selector
    labels = ",".join(f"{key}={value}" for key, value in selector.match_labels.items())
    items = session.get(session.pods.path(workload.metadata.namespace), labelSelector=labels)["items"]
    pods = msgspec.convert(items, list[Pod])
    return [pod for pod in pods if selectors.matches(selector, pod.metadata.labels)]


def state_of(target: Target, evidence: Evidence) -> tuple[str, str]:
    """Return the phase of a workload's rollout, and a sentence that explains it."""
    workload = target.workload
    if target.rollout and not _awaits_pods(target.rollout.status, workload, pods=evidence.pods):
        return update_state(target.rollout.status)
    if workload.status is None or workload.status.observed_generation != workload.metadata.generation:
        return "Progressing", "The server has not processed the latest change yet."
    if not (remaining := remaining_work(workload)):
        return _state_without_remaining_work(workload, evidence)
    if any(each.reason == "ProgressDeadlineExceeded" for each in workload.status.conditions):
        return "Failed", f"The progress deadline has passed. {remaining} To see why, run: edgekube status"
    return _waiting_state(target, evidence, remaining=remaining)


def _waiting_state(target: Target, evidence: Evidence, *, remaining: str) -> tuple[str, str]:
    workload = target.workload
    if obstacle := rollout_obstacle(workload):
        return "Paused", f"{remaining} {obstacle}"
    if _is_released(target) and (cause := _blocking_problem(workload, evidence)):
        return "Blocked", f"{remaining} {cause.summary} {cause.message}".rstrip()
    return "Progressing", f"{remaining} If this lasts, run: edgekube status" if target.rollout else remaining


def _is_released(target: Target) -> bool:
    """Return whether no pod awaits an update. Until then, a problem may be one that the update fixes."""
    if target.rollout:
        return update_state(target.rollout.status)[0] == "Complete"
    status = target.workload.status
    if isinstance(status, DaemonSetStatus):
        return (status.updated_number_scheduled or 0) >= status.current_number_scheduled
    return status is not None and (status.updated_replicas or 0) >= (status.replicas or 0)


def _is_excused(node: NodeProgress) -> bool:
    return node.state in {"Failed", *SKIPPED_NODE_STATES} or node.reason == NODE_OFFLINE


def _awaits_pods(staged: StagedRolloutStatus, workload: Workload, *, pods: Sequence[Pod]) -> bool:
    """Return whether a complete rollout lacks ready pods, other than those on skipped or failed nodes."""
    if update_state(staged)[0] != "Complete":
        return False
    working = [node for node in staged.nodes if not _is_excused(node)]
    if not working or any(node.reason == "NotReady" for node in working):
        return True
    ready, desired = ready_and_desired(workload)
    if isinstance(workload, DaemonSet):
        excused_count = len(staged.nodes) - len(working)
    else:
        excused = {node.name for node in staged.nodes if _is_excused(node)}
        excused_count = sum(pod.spec.node_name in excused for pod in _unready_replicas(workload, pods))
    return ready < min(desired, max(desired - excused_count, len(working)))


def _unready_replicas(workload: Workload, pods: Sequence[Pod]) -> list[Pod]:
    """Return the pods that are not ready, and that the workload does not replace with other pods."""
    replaced = {replacement.uid for replacement in map(replacement_of, pods) if replacement}
    return [
        pod
        for pod in pods
        if not (has_condition(pod.status.conditions, "Ready") or pod.status.phase in TERMINAL_PHASES)
        and not (only_downloads(pod) or pod.metadata.uid in replaced)
        # A StatefulSet replaces a pod only after it is gone.
        and (isinstance(workload, StatefulSet) or not pod.metadata.deletion_timestamp)
    ]


def _blocking_problem(workload: Workload, evidence: Evidence) -> ListedProblem | None:
    """Return the problem that keeps pods from becoming ready. A slow download is not critical."""
    critical = [
        each
        for each in evidence.problems
        if each.severity == "Critical" and not _may_be_slow_start(workload, each, now=evidence.now)
    ]
    if own := next((each for each in critical if each.reason != NODE_NOT_READY), None):
        return own
    # The pods on the other nodes may still be starting.
    hosts = {pod.spec.node_name for pod in _unready_replicas(workload, evidence.pods)}
    return next((each for each in critical if hosts.issubset(each.nodes)), None)


def _may_be_slow_start(workload: Workload, problem: ListedProblem, *, now: float) -> bool:
    conditions = workload.status.conditions if isinstance(workload, Deployment) else ()
    has_deadline = any(each.reason in DEADLINE_REASONS for each in conditions)
    is_early = has_deadline or now - parse_time(problem.since) < SLOW_START_SECONDS
    return problem.reason in SLOW_START_REASONS and is_early


def _state_without_remaining_work(workload: Workload, evidence: Evidence) -> tuple[str, str]:
    ready, _ = ready_and_desired(workload)
    if ready:
        return "Complete", "The pods are updated and ready."
    if not isinstance(workload, DaemonSet):
        return "Complete", "The workload has no pods."
    # The status of a DaemonSet does not count its offline nodes.
    if _selects_no_node(workload, evidence):
        return "Complete", "The DaemonSet has no pods, because it selects no node."
    return "Blocked", "The DaemonSet has no ready pod, because none of its nodes is online and accepts it."


def _selects_no_node(daemon_set: DaemonSet, evidence: Evidence) -> bool:
    """Return whether there is evidence that a DaemonSet would have no pods even if all nodes were online."""
    if not evidence.nodes:
        return any(each.reason == "DaemonSetWithoutNodes" for each in evidence.problems)
    spec = daemon_set.spec.template.spec
    return not any(
        spec.node_name in {"", node.metadata.name}
        and matches_node(spec, node.metadata.name, node.metadata.labels)
        for node in evidence.nodes
    )
