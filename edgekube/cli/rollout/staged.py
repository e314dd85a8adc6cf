"""Implement `edgekube rollout`, which shows and controls the rollout of a workload with a policy."""

import argparse
import time
from collections import defaultdict
from collections.abc import Sequence

import msgspec

from edgekube.api.edge import staged_rollouts
from edgekube.api.kinds.edgekube_rollouts_v1 import STAGED_ROLLOUTS, StagedRollout, StagedRolloutStatus
from edgekube.cli.output import print_table
from edgekube.cli.parsing import UsageError, deadline_after, describe, duration
from edgekube.cli.session import ResourceRef, Session, open_server_session
from edgekube.cli.terminal import escape_controls
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.json_types import JsonObject

KINDS = ("DaemonSet", "Deployment", "StatefulSet")
POLL_SECONDS = 1.0
MAX_CONTROLLER_DELAY_SECONDS = 30.0
MAX_NAMES_PER_ROW = 3


class RolloutError(EdgekubeError):
    """A rollout is not in a state that allows the command."""


def add_status(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube rollout status`."""
    describe(
        parser,
        """
        Without a workload, the command lists the rollouts in the namespace. With a workload, the exit code is
        1 if its rollout was rolled back.
        """,
        examples="""
        # List the rollouts
        edgekube rollout status

        # Wait up to an hour for a rollout, for example in a deployment script
        edgekube rollout status daemonset/sensor --watch --timeout 1h
        """,
    )
    parser.add_argument(
        "workload", nargs="?", metavar="TYPE/NAME", help="the workload (default: all in the namespace)"
    )
    parser.add_argument(
        "-w", "--watch", action="store_true", help="wait until the rollout is complete or rolled back"
    )
    parser.add_argument(
        "--timeout",
        type=duration,
        default=0.0,
        metavar="DURATION",
        help="how long --watch waits, or 0 for no limit",
    )
    parser.add_argument(
        "--all-nodes", action="store_true", help="print one row for each node instead of grouping them"
    )


def add_pause(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube rollout pause`."""
    describe(
        parser,
        """
        Nodes that are switching finish their update. A paused rollout is still rolled back if too many nodes
        fail. The pause also applies to later changes of the workload.
        """,
        examples="""
        # Pause a rollout
        edgekube rollout pause daemonset/sensor
        """,
    )
    _add_workload(parser)


def add_resume(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube rollout resume`."""
    describe(
        parser,
        """
        A rollout that was rolled back starts again with its first wave. If a rollout is neither paused nor
        rolled back, the command retries the nodes that have failed.
        """,
        examples="""
        # Try again after you have pushed the missing image
        edgekube rollout resume daemonset/sensor
        """,
    )
    _add_workload(parser)


def add_abort(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube rollout abort`."""
    describe(
        parser,
        """
        The updated nodes return to the stable revision, without waiting for a maintenance window. The
        workload itself is not changed. To revert a rollout that is complete, use `kubectl rollout undo`.
        """,
        examples="""
        # Roll back
        edgekube rollout abort daemonset/sensor
        """,
    )
    _add_workload(parser)


def add_pin(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube rollout pin`."""
    describe(
        parser,
        """
        A pinned node belongs to no wave. It keeps its revision until you unpin it.
        """,
        examples="""
        # Keep a node on the revision that it runs now
        edgekube rollout pin daemonset/sensor pi2

        # Move a node to revision 3 of kubectl rollout history
        edgekube rollout pin daemonset/sensor pi2 --revision 3
        """,
    )
    _add_workload(parser)
    parser.add_argument("node", metavar="NODE", help="the name of the node")
    parser.add_argument(
        "--revision",
        default="",
        help="the number or the hash of the revision (default: the revision that the node runs)",
    )


def add_unpin(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube rollout unpin`."""
    describe(
        parser,
        """
        The node gets the stable revision, or joins a wave if a rollout is in progress.
        """,
        examples="""
        # Let a node follow the rollouts again
        edgekube rollout unpin daemonset/sensor pi2
        """,
    )
    _add_workload(parser)
    parser.add_argument("node", metavar="NODE", help="the name of the node")


def _add_workload(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("workload", metavar="TYPE/NAME", help="the workload, such as daemonset/sensor")


def run_status(options: argparse.Namespace) -> int:
    """Print the progress of one rollout, or list all rollouts."""
    if options.watch and not options.workload:
        raise UsageError("--watch needs a workload, such as daemonset/sensor")
    with open_server_session(options) as session:
        if not options.workload:
            _print_list(session)
            return 0
        workload = _workload(session, options.workload)
        status = _read(session, workload).status
        deadline = deadline_after(options.timeout)
        printed = ""
        while options.watch and not _has_ended(status) and time.monotonic() < deadline:
            if status.message != printed:
                print(escape_controls(status.message), flush=True)
                printed = status.message
            time.sleep(POLL_SECONDS)
            status = _read(session, workload).status
    _print_status(status, all_nodes=options.all_nodes)
    if options.watch and not _has_ended(status):
        raise RolloutError("timed out while waiting for the rollout, which continues")
    return int(status.phase == "RolledBack")


def run_pause(options: argparse.Namespace) -> int:
    """Pause a rollout."""
    with open_server_session(options) as session:
        _patch(session, _read(session, _workload(session, options.workload)), staged_rollouts.pause_patch())
    print(f"The rollout of {options.workload} is paused.")
    return 0


def run_resume(options: argparse.Namespace) -> int:
    """Continue or retry a rollout."""
    with open_server_session(options) as session:
        rollout = _read(session, _workload(session, options.workload))
        patch = staged_rollouts.resume_patch(rollout)
        _patch(session, rollout, patch)
    print(f"The rollout of {options.workload} is {'retried' if 'attempt' in patch['spec'] else 'resumed'}.")
    return 0


def run_abort(options: argparse.Namespace) -> int:
    """Roll an unfinished rollout back."""
    with open_server_session(options) as session:
        rollout = _read(session, _workload(session, options.workload))
        if rollout.status.phase == "Complete":
            raise RolloutError(
                "the rollout is already complete. To return to the previous revision, run: "
                f"kubectl rollout undo {options.workload} --namespace {session.namespace}"
            )
        _patch(session, rollout, staged_rollouts.abort_patch(rollout))
    print(f"The nodes of {options.workload} return to revision {rollout.status.stable_revision}.")
    return 0


def run_pin(options: argparse.Namespace) -> int:
    """Pin a node to a revision."""
    with open_server_session(options) as session:
        rollout = _read(session, _workload(session, options.workload))
        revision = revision_to_pin(rollout.status, options.node, requested=options.revision)
        _patch(session, rollout, staged_rollouts.pin_patch(options.node, revision))
    print(f"Node {options.node} is pinned to revision {revision} of {options.workload}.")
    return 0


def run_unpin(options: argparse.Namespace) -> int:
    """Remove the pin of a node."""
    with open_server_session(options) as session:
        rollout = _read(session, _workload(session, options.workload))
        if options.node not in rollout.spec.pins:
            pinned = ", ".join(sorted(rollout.spec.pins)) or "none"
            raise RolloutError(f"node {options.node} is not pinned. The pinned nodes are: {pinned}")
        _patch(session, rollout, staged_rollouts.pin_patch(options.node, None))
    print(f"Node {options.node} follows the rollouts of {options.workload} again.")
    return 0


def revision_to_pin(status: StagedRolloutStatus, node: str, *, requested: str) -> str:
    """Return the hash of a requested revision, or of the node's own if `requested` is "".

    Raises:
        RolloutError: The workload does not run on the node, or it has no such revision.
    """
    progress = next((each for each in status.nodes if each.name == node), None)
    if progress is None:
        raise RolloutError(f"the workload has no pod on node {node}")
    if not requested:
        return progress.revision or status.stable_revision
    for revision, number in status.revisions.items():
        if requested in {revision, str(number)}:
            return revision
    known = sorted(status.revisions.items(), key=lambda item: item[1])
    listed = ", ".join(f"{number} ({revision})" for revision, number in known)
    raise RolloutError(f"the workload has no revision {requested}. Its revisions are: {listed}")


def node_rows(status: StagedRolloutStatus, *, all_nodes: bool) -> list[list[str]]:
    """Return the rows of the table of nodes. Nodes in the same situation share a row unless `all_nodes`."""
    order = {wave.name: index for index, wave in enumerate(status.waves)}
    groups = defaultdict(list)
    for node in sorted(status.nodes, key=lambda node: order.get(node.wave, len(order))):
        cells = (node.wave or "-", node.state, node.revision or "-", node.message or "-")
        groups[node.name if all_nodes else "", cells].append(node.name)
    return [[_some_names(names), *cells] for (_, cells), names in groups.items()]


def _some_names(names: Sequence[str]) -> str:
    more = len(names) - MAX_NAMES_PER_ROW
    return ",".join(names[:MAX_NAMES_PER_ROW]) + (f" +{more} more" if more > 0 else "")


def _has_ended(status: StagedRolloutStatus) -> bool:
    return status.phase in {"Complete", "RolledBack"}


def _workload(session: Session, word: str) -> ResourceRef:
    if "/" not in word:
        raise UsageError(f"specify the workload as TYPE/NAME, such as daemonset/{word}")
    (workload,) = session.objects([word])
    if workload.resource.kind not in KINDS:
        raise UsageError(f"{word} is not a DaemonSet, a Deployment or a StatefulSet")
    return workload


def _read(session: Session, workload: ResourceRef) -> StagedRollout:
    """Return a workload's rollout, after its status describes the latest changes to both objects."""
    meta = session.get(session.path(workload))["metadata"]
    if not meta.get("annotations", {}).get(staged_rollouts.POLICY_ANNOTATION):
        raise RolloutError(
            f"{workload} names no RolloutPolicy. To name one, run: kubectl annotate {workload} "
            f"--namespace {session.namespace} {staged_rollouts.POLICY_ANNOTATION}=POLICY"
        )
    name = staged_rollouts.rollout_name(workload.resource.kind, workload.name)
    deadline = deadline_after(MAX_CONTROLLER_DELAY_SECONDS)
    while time.monotonic() < deadline:
        for rollout in _list(session, fieldSelector=f"metadata.name={name}"):
            status = rollout.status
            has_seen_spec = status.observed_generation == rollout.metadata.generation
            if has_seen_spec and status.workload_generation >= meta.get("generation", 0):
                return rollout
        time.sleep(POLL_SECONDS)
    raise RolloutError(f"the server has not processed the latest change of {workload}. Check its events")


def _list(session: Session, **query: str) -> list[StagedRollout]:
    items = session.get(STAGED_ROLLOUTS.path(session.namespace), **query)["items"]
    return msgspec.convert(items, list[StagedRollout])


def _patch(session: Session, rollout: StagedRollout, patch: JsonObject) -> None:
    path = STAGED_ROLLOUTS.path(session.namespace, rollout.metadata.name)
    session.client.send("PATCH", path, patch, content_type="application/merge-patch+json")


def _print_list(session: Session) -> None:
    statuses = [rollout.status for rollout in _list(session) if rollout.status.phase]
    if not statuses:
        print(f"No workload in the namespace {session.namespace} names a RolloutPolicy.")
        return
    rows = [
        [
            f"{status.workload_kind.lower()}/{status.workload_name}",
            status.policy,
            status.phase,
            status.message,
        ]
        for status in statuses
    ]
    print_table(["WORKLOAD", "POLICY", "PHASE", "MESSAGE"], rows)


def _print_status(status: StagedRolloutStatus, *, all_nodes: bool) -> None:
    print(escape_controls(f"{status.phase}: {status.message}"))
    print(escape_controls(f"Images: {', '.join(status.images)}"))
    print()
    waves = [
        [wave.name, wave.phase, *map(str, (wave.total, wave.updated, wave.failed, wave.offline))]
        for wave in status.waves
    ]
    print_table(["WAVE", "PHASE", "NODES", "UPDATED", "FAILED", "OFFLINE"], waves)
    if status.nodes:
        print()
        print_table(["NODES", "WAVE", "STATE", "REVISION", "MESSAGE"], node_rows(status, all_nodes=all_nodes))
