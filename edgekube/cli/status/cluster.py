"""Add the state of a cluster's nodes, volumes and workloads to the status report.

The server diagnoses problems and their remedies (see `edgekube.server.health`). It publishes them as objects
of edgekube's own kinds Board, VolumeSummary and WorkloadProblem. This module only reads and arranges those
objects, as the web dashboard does.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import msgspec
from msgspec.structs import replace

from edgekube.api.edge.node_conditions import NODE_NOT_READY
from edgekube.api.edge.problems import ListedProblem
from edgekube.api.errors import Forbidden
from edgekube.api.kinds.edgekube_v1 import Board, BoardProblem, VolumeSummary, WorkloadProblem
from edgekube.cli.cluster.doctor_fleet import server_problems
from edgekube.cli.session import Session
from edgekube.cli.status.report import Count, StatusReport
from edgekube.cli.volume.manage import list_summaries
from edgekube.lib.clock import parse_time
from edgekube.lib.problems import Problem
from edgekube.server.health.remedies import AGENT_PROBLEM, STATES

MIN_GROUP_SIZE = 3
"""If at least this many nodes have the same problem, it is printed once."""
MAX_NAMES_SHOWN = 8
EXPECTED_OFFLINE = "ExpectedOffline"
"""The problem of a node whose outages are expected. It has no remedy, and is printed as a warning."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterState:
    """The part of the cluster's state that the user is allowed to read.

    Attributes:
        boards: The Board objects, each of which summarizes one node's health. None if the user may not list
            them.
        namespace: The namespace of the workloads, or an empty string for all namespaces.
        replicas: The ready and desired pod counts of each Deployment, StatefulSet and DaemonSet, keyed by
            "Kind namespace/name".
    """

    boards: Sequence[Board] | None
    namespace: str
    problems: Sequence[WorkloadProblem]
    replicas: dict[str, Count]
    volumes: Sequence[VolumeSummary] = ()


def check_cluster(report: StatusReport, session: Session, *, namespace: str) -> None:
    """Query the API server and add the cluster's state to a report.

    Args:
        report: The report to add to.
        session: The API session.
        namespace: The namespace of the workloads to check, or "" for all namespaces.

    Raises:
        StatusError: The server rejected a request.
        Unreachable: The server cannot be reached.
    """
    add_state(report, _read(session, namespace), now=time.time())


def check_servers(report: StatusReport, session: Session) -> None:
    """Add the problems of the servers to a report. This works even if the cluster's store has failed.

    Raises:
        Unreachable: The server cannot be reached.
    """
    report.problems += [
        _listed(
            reason=each.type,
            problem=f"Server {each.server} {each.summary}.",
            fatal=each.severity != "Warning",
            cause=each.message,
            fix=each.remedy,
            command=each.command,
        )
        for each in server_problems(session)
        if each.server != report.local_names.get("server")
    ]


def _read(session: Session, namespace: str) -> ClusterState:
    def items(group: str, plural: str, *, within: str = "") -> Any:
        return session.get(f"/apis/{group}/v1/{f'namespaces/{within}/' if within else ''}{plural}")["items"]

    boards = None
    with suppress(Forbidden):
        boards = msgspec.convert(items("edgekube.io", "boards"), list[Board])
    try:
        problems = items("edgekube.io", "workloadproblems", within=namespace)
    except Forbidden:
        # A user with a single namespace gets a report of that namespace.
        namespace = session.namespace
        problems = items("edgekube.io", "workloadproblems", within=namespace)
    replicas = {
        _title(kind, each["metadata"]["namespace"], name=each["metadata"]["name"]): _replicas(each)
        for kind in ("Deployment", "StatefulSet", "DaemonSet")
        for each in items("apps", f"{kind.lower()}s", within=namespace)
    }
    return ClusterState(
        boards=boards,
        namespace=namespace,
        problems=msgspec.convert(problems, list[WorkloadProblem]),
        replicas=replicas,
        volumes=list_summaries(session, namespace),
    )


def _replicas(workload: Any) -> Count:
    status = workload.get("status", {})
    desired = workload["spec"].get("replicas", status.get("desiredNumberScheduled", 0))
    return Count(status.get("readyReplicas", status.get("numberReady", 0)), desired)


def _title(kind: str, namespace: str, *, name: str) -> str:
    return f"{kind} {namespace}/{name}"


def _title_of(problem: WorkloadProblem) -> str:
    return _title(problem.workload_kind, problem.metadata.namespace, name=problem.workload_name)


def add_state(report: StatusReport, state: ClusterState, *, now: float) -> None:
    """Add a cluster's node and workload counts and its problems to the status report.

    Args:
        report: The report that `edgekube status` prints.
        state: The state that was read from the API server.
        now: The current time in Unix seconds.
    """
    _add_counts(report, state)
    if state.boards is not None and not state.boards:
        report.problems.append(
            _listed(
                "NoNodes",
                "The cluster has no nodes.",
                fix="Install the agent on a machine, and join it to this cluster.",
                fatal=False,
            )
        )
    waiting = [each for each in state.problems if each.type == NODE_NOT_READY]
    explained: set[str] = set()
    for group in _node_problems(state.boards or (), local_node=report.local_names.get("agent")):
        kind = next(iter(group.values())).type
        affected = [each for each in waiting if kind in STATES and group.keys() & set(each.nodes)]
        if kind != EXPECTED_OFFLINE:
            explained.update(map(_title_of, affected))
        report.problems.append(_describe_nodes(group, affected=affected, now=now))
    _add_volumes(report, state.volumes)
    report.problems += [
        _describe_workload(each, now)
        for each in state.problems
        if each.severity != "Autonomous" and _title_of(each) not in explained
    ]


def _add_counts(report: StatusReport, state: ClusterState) -> None:
    if state.boards is None:
        report.rows["Nodes"] = "not checked, because you do not have permission to list nodes"
    else:
        nodes = Count(sum(each.status == "Ready" for each in state.boards), len(state.boards))
        expected = sum(problem.type == EXPECTED_OFFLINE for each in state.boards for problem in each.problems)
        cordoned = sum(each.unschedulable for each in state.boards)
        notes = [
            f", {count} {text}"
            for count, text in ((expected, "offline as expected"), (cordoned, "cordoned"))
            if count
        ]
        report.counts["nodes"] = nodes
        report.rows["Nodes"] = f"{nodes.ready} of {nodes.total} ready{''.join(notes)}"
    troubled = set(map(_title_of, state.problems))
    starting = [
        title for title, pods in state.replicas.items() if pods.ready < pods.total and title not in troubled
    ]
    total = len(troubled | state.replicas.keys())
    workloads = Count(total - len(troubled) - len(starting), total)
    report.counts["workloads"] = workloads
    scope = f" in namespace {state.namespace}" if state.namespace else ""
    report.rows["Workloads"] = f"{workloads.ready} of {total} ready{scope}" if total else f"none{scope}"
    if starting:
        report.rows["Starting"] = ", ".join(_shortened(starting))
        report.is_settled = False


def _add_volumes(report: StatusReport, volumes: Sequence[VolumeSummary]) -> None:
    if not volumes:
        return
    ready = sum(each.status == "Ready" for each in volumes)
    copied = sum(bool(each.copies) for each in volumes)
    saved = sum(bool(each.backup_time) for each in volumes)
    report.counts["volumes"] = Count(ready, len(volumes))
    report.rows["Volumes"] = (
        f"{ready} of {len(volumes)} ready, {copied} with a standby copy, {saved} with a backup"
    )
    report.problems += [
        _listed(
            reason=each.type,
            problem=f"Volume {volume.metadata.namespace}/{volume.metadata.name} {each.summary}.",
            fatal=each.severity == "Critical",
            cause=each.message,
            fix=each.remedy,
            command=each.command,
            docs=each.docs,
        )
        for volume in volumes
        for each in volume.problems
    ]


def _node_problems(boards: Sequence[Board], *, local_node: str | None) -> Iterator[dict[str, BoardProblem]]:
    """Yield the node problems that require manual action, and the expected outages.

    Each result is a group of problems of one type, keyed by node name.

    The problems of the agent on `local_node` are skipped, because that agent has reported them directly.
    """
    groups: dict[tuple[str, str], list[tuple[str, BoardProblem]]] = {}
    for board in boards:
        for problem in board.problems:
            is_listed = board.metadata.name == local_node and problem.remedy == AGENT_PROBLEM.remedy
            if (problem.remedy or problem.type == EXPECTED_OFFLINE) and not is_listed:
                groups.setdefault((problem.type, problem.remedy), []).append((board.metadata.name, problem))
    for group in groups.values():
        if len(group) >= MIN_GROUP_SIZE:
            yield dict(group)
        else:
            yield from ({name: problem} for name, problem in group)


def _describe_nodes(
    group: dict[str, BoardProblem], *, affected: Sequence[WorkloadProblem], now: float
) -> ListedProblem:
    names = list(group)
    problem = group[names[0]]
    is_expected = problem.type == EXPECTED_OFFLINE
    if len(names) == 1:
        text = f"Node {names[0]} {problem.singular}{_since(problem.since, now)}."
        cause = problem.message
    elif is_expected:
        # These outages have no common cause, so each has its own time. The longest ones come first.
        names.sort(key=lambda name: group[name].since)
        outages = [f"{name}{_since(group[name].since, now)}" for name in names]
        text = f"{len(names)} {problem.plural}: {', '.join(_shortened(outages))}."
        cause = f"{names[0]}, for example: {problem.message}"
    else:
        text = f"{len(names)} {problem.plural}: {', '.join(_shortened(names))}."
        cause = f"{names[0]}, for example: {problem.message}"
    return _listed(
        reason=problem.type,
        problem=text,
        fatal=problem.severity != "Warning" and not is_expected,
        cause=cause,
        affects=_shortened([f"{_title_of(each)} ({each.ready}/{each.desired} ready)" for each in affected]),
        fix=problem.remedy,
        command=problem.command,
    )


def _describe_workload(problem: WorkloadProblem, now: float) -> ListedProblem:
    return _listed(
        reason=problem.type,
        problem=f"{_title_of(problem)} {problem.summary}{_since(problem.since, now)}.",
        cause=problem.message,
        fix=problem.remedy,
        command=problem.command,
        docs=problem.docs,
    )


def _shortened(names: Sequence[str]) -> tuple[str, ...]:
    hidden = len(names) - MAX_NAMES_SHOWN
    return (*names[:MAX_NAMES_SHOWN], f"and {hidden} more") if hidden > 0 else tuple(names)


def _since(timestamp: str, now: float) -> str:
    """Return " (since 21:42)" in local time. A time that is not from today includes the date."""
    seconds = parse_time(timestamp)
    # A node's clock can show any date, and Windows cannot format all of them.
    if not 0 < seconds < 2 * now:
        return ""
    then = time.localtime(seconds)
    pattern = "%H:%M" if then[:3] == time.localtime(now)[:3] else "%Y-%m-%d %H:%M"
    return f" (since {time.strftime(pattern, then)})"


def _listed(
    reason: str, problem: str, *, fix: str, fatal: bool = True, cause: str = "", **fields: Any
) -> ListedProblem:
    listed = ListedProblem.of(Problem(reason=reason, message=cause))
    return replace(
        listed,
        summary=problem,
        remedy=fix,
        severity="Critical" if fatal else "Warning",
        **{"command": "", **fields},
    )
