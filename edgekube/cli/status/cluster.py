"""Add the list of problems, and the numbers of nodes, workloads and volumes, to the status report."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import msgspec
from msgspec.structs import replace

from edgekube.api.edge import host_changes
from edgekube.api.edge.backups import (
    CONFIGURATION_PATH,
    IMAGES_PATH,
    NODE_COPIES_PATH,
    BackupConfiguration,
    NodeCopiesStatus,
)
from edgekube.api.edge.problems import ProblemList, shortened
from edgekube.api.edge.pushed_images import PushedImage, repository_of
from edgekube.api.errors import Forbidden, NotFound, StatusError
from edgekube.api.kinds.apps_v1 import DAEMON_SETS, DEPLOYMENTS, STATEFUL_SETS
from edgekube.api.kinds.edgekube_v1 import BOARDS, PUSHED_IMAGES, VOLUME_SUMMARIES, Board, VolumeSummary
from edgekube.cli.names import require_namespace
from edgekube.cli.problem_list import read_problems
from edgekube.cli.session import Session, list_objects
from edgekube.cli.status.report import Count, StatusReport
from edgekube.cli.terminal import escape_controls
from edgekube.lib.problems import Subject


def check_cluster(report: StatusReport, session: Session, *, namespace: str) -> None:
    """Add the state of one namespace to a report, or that of the whole cluster if `namespace` is "".

    Raises:
        StatusError: The server rejected a request.
        Unreachable: The server cannot be reached.
    """
    listed, namespace = read_problems(session, namespace)
    add_problems(report, listed)
    if namespace:
        require_namespace(session, namespace)
    try:
        _add_nodes(report, list_objects(session, BOARDS))
    except Forbidden:
        report.rows["Nodes"] = "not checked, because you do not have permission to list nodes"
    is_ready = {
        Subject(resource.kind, each["metadata"]["namespace"], each["metadata"]["name"]): _is_ready(each)
        for resource in (DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS)
        for each in session.get(resource.path(namespace))["items"]
    }
    _add_workloads(report, is_ready, namespace=namespace)
    try:
        _add_volumes(report, list_objects(session, VOLUME_SUMMARIES, namespace))
    except Forbidden:
        report.rows["Volumes"] = "not counted, because you do not have permission to list them"
    if not namespace and report.counts.get("nodes", Count(0, 0)).total > 1:
        with suppress(Forbidden, NotFound):
            report.rows["Recovery"] = read_recovery(session)


def read_recovery(session: Session) -> str:
    """Return `describe_recovery`, followed by the pushed images that would be lost with the server."""
    copies = msgspec.convert(session.get(NODE_COPIES_PATH), NodeCopiesStatus)
    text = describe_recovery(copies)
    if not copies.holders:
        return text
    # Images that are marked as unused count too, because that mark can be an hour out of date.
    pushed = [each for each in list_objects(session, PUSHED_IMAGES) if not _belongs_to_carrier(each)]
    if not pushed:
        return text
    url = ""
    stored = set[tuple[str, str]]()
    with suppress(StatusError):  # The server reports invalid settings.
        url = msgspec.convert(session.get(CONFIGURATION_PATH), BackupConfiguration).destination.url
        stored = msgspec.convert(session.get(IMAGES_PATH), set[tuple[str, str]])
    missing = [each for each in pushed if (repository_of(each), each.spec.digest) not in stored]
    lost = pushed if url.startswith("/") else missing
    if not (images := [f"{each.metadata.namespace}/{each.spec.image}" for each in lost]):
        return text
    names = escape_controls(images[0]) if len(images) == 1 else f"{len(images)} images"
    text += f", {'but' if copies.is_key_exported else 'and'} you must then push {names} again"
    return text if missing else f"{text}, or mount {url} there"


def _belongs_to_carrier(pushed: PushedImage) -> bool:
    """Return whether only the carrier of host changes needs an image. A restore removes that carrier."""
    return pushed.metadata.namespace == host_changes.NAMESPACE and pushed.spec.image.startswith(
        host_changes.IMAGE_PREFIX
    )


def describe_recovery(copies: NodeCopiesStatus) -> str:
    """Describe whether the owner could replace the only server with one of the nodes."""
    if not copies.holders:
        return "no node has confirmed a snapshot of the server"
    text = f"{' or '.join(copies.holders)} can replace the server"
    if not copies.is_current:
        text += f" with its state from {copies.time}"
    if not copies.is_key_exported:
        text += ", but ONLY IF you save the output of `edgekube backup key` now"
    return text


def add_problems(report: StatusReport, listed: ProblemList) -> None:
    """Add the server's list to a report, without repeating what was already found on this machine.

    Such a problem keeps its local remedy, which is more exact. The server decides whether it is silenced.
    """
    machine = {
        Subject(kind="Server" if service == "server" else "Node", name=name)
        for service, name in report.local_names.items()
    }
    known = {
        (each.reason, Subject() if each.subject in machine else each.subject): each for each in listed.items
    }
    remaining = {each.id: each for each in listed.items}
    for index, local in enumerate(report.problems):
        if same := known.get((local.reason, local.subject)):
            remaining.pop(same.id, None)
            report.problems[index] = replace(
                same, message=local.message, remedy=local.remedy, command=local.command
            )
    report.problems += remaining.values()


def _is_ready(workload: Any) -> bool:
    status = workload.get("status", {})
    desired = workload["spec"].get("replicas", status.get("desiredNumberScheduled", 0))
    return bool(status.get("readyReplicas", status.get("numberReady", 0)) >= desired)


def _add_nodes(report: StatusReport, boards: Sequence[Board]) -> None:
    nodes = Count(sum(each.status == "Ready" for each in boards), len(boards))
    expected = sum(problem.reason == "ExpectedOffline" for each in boards for problem in each.problems)
    cordoned = sum(each.unschedulable for each in boards)
    notes = [
        f", {count} {text}"
        for count, text in ((expected, "offline as expected"), (cordoned, "cordoned"))
        if count
    ]
    report.counts["nodes"] = nodes
    report.rows["Nodes"] = f"{nodes.ready} of {nodes.total} ready{''.join(notes)}"


def _add_workloads(report: StatusReport, is_ready: dict[Subject, bool], *, namespace: str) -> None:
    # Jobs and single pods count only while they have a problem. So does the carrier of host changes, which
    # would otherwise seem to be starting for as long as any node is offline.
    carrier = Subject(DAEMON_SETS.kind, host_changes.NAMESPACE, host_changes.NAME)
    is_ready = {each: ready for each, ready in is_ready.items() if each != carrier}
    troubled = {each.subject for each in report.problems if "desired" in each.values}
    starting = [each for each, ready in is_ready.items() if not ready and each not in troubled]
    total = len(troubled | is_ready.keys())
    workloads = Count(total - len(troubled) - len(starting), total)
    report.counts["workloads"] = workloads
    scope = f" in namespace {namespace}" if namespace else ""
    report.rows["Workloads"] = f"{workloads.ready} of {total} ready{scope}" if total else f"none{scope}"
    if starting:
        report.rows["Starting"] = shortened(starting)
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
