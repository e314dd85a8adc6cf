"""Implement `edgekube rollout list`, `status` and `history`."""

import argparse
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from functools import partial

import msgspec

from edgekube.api.edge.staged_rollouts import FINAL_NODE_STATES, NODE_OFFLINE, POLICY_ANNOTATION, rollout_name
from edgekube.api.helpers.rollouts import Workload, ready_and_desired, remaining_work, rollout_obstacle
from edgekube.api.kinds.edgekube_rollouts_v1 import StagedRolloutStatus
from edgekube.api.types.apps_v1 import DaemonSet
from edgekube.cli.names import Name, listed_namespace
from edgekube.cli.output import add_output, print_data, print_records, print_table
from edgekube.cli.parsing import UsageError, add_duration, deadline_after, describe
from edgekube.cli.progress import retry_during_outage
from edgekube.cli.rollout import workloads
from edgekube.cli.rollout.revisions import history_rows
from edgekube.cli.session import Session
from edgekube.cli.terminal import escape_controls

MAX_NAMES_PER_ROW = 3
FAILED_PHASES = ("RolledBack", "Failed")
FINAL_PHASES = ("Complete", *FAILED_PHASES)
HALTED_PHASES = ("Blocked", "Paused")
MAX_HALT_SECONDS = 120.0
"""The time in which a blocked rollout may recover by itself, for example while a node reboots."""
MAX_OUTAGE_SECONDS = 900.0
"""The time in which a server returns after its own upgrade, even if it must roll that upgrade back."""


def add_list(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube rollout list`."""
    describe(
        parser,
        """
        The table has one row for each DaemonSet, Deployment and StatefulSet.
        """,
        examples="""
        # List the rollouts of all namespaces
        edgekube rollout list -A
        """,
    )
    parser.add_argument("-A", "--all-namespaces", action="store_true", help="include all namespaces")
    add_output(parser)


def add_status(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube rollout status`."""
    describe(
        parser,
        """
        The exit code is 1 if the rollout has failed or was rolled back. For a staged rollout, the command
        also shows each wave and node. Without --timeout, it fails when the rollout has been blocked or
        paused for two minutes, or when the server has been unavailable for 15 minutes.
        """,
        examples="""
        # Show the current state
        edgekube rollout status daemonset/sensor --no-watch

        # Wait up to an hour for a rollout, for example in a deployment script
        edgekube rollout status daemonset/sensor --timeout 1h
        """,
    )
    workloads.add_workload(parser)
    parser.add_argument(
        "-w",
        "--watch",
        action=argparse.BooleanOptionalAction,
        default=True,
        help="wait until the rollout ends",
    )
    add_duration(parser, "--timeout", default=0.0, text="how long --watch waits, even for a blocked rollout")
    parser.add_argument(
        "--all-nodes", action="store_true", help="print one row for each node instead of grouping them"
    )
    add_output(parser)


def add_history(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube rollout history`."""
    describe(
        parser,
        """
        The last row is the workload's current template. `undo` and `pin` accept a revision's number or hash.
        For a workload with a RolloutPolicy, a second table shows the latest decisions of its rollouts.
        """,
        examples="""
        # List the revisions with their images
        edgekube rollout history deployment/web
        """,
    )
    workloads.add_workload(parser)
    add_output(parser)


def run_list(session: Session, options: argparse.Namespace) -> None:
    """List the workloads with the state of their rollouts."""
    items = []
    namespace = listed_namespace(session, options)
    rollouts = {
        (each.metadata.namespace, each.metadata.name): each
        for each in workloads.list_rollouts(session, namespace)
    }
    for kind, workload_type in workloads.TYPES.items():
        for tree in session.get(workloads.path_of(Name(kind, namespace, "")))["items"]:
            workload: Workload = msgspec.convert(tree, workload_type)
            name = Name(kind, workload.metadata.namespace, workload.metadata.name)
            policy = workload.metadata.annotations.get(POLICY_ANNOTATION, "")
            rollout = rollouts.get((name.namespace, rollout_name(kind, name.name))) if policy else None
            phase, message = state_of(workloads.Target(name, workload, rollout))
            items.append({"workload": str(name), "policy": policy, "phase": phase, "message": message})
    print_records(options, items, empty=f"There are no workloads in {namespace or 'any namespace'}.")


def run_status(session: Session, options: argparse.Namespace) -> int:
    """Print the progress of one rollout."""
    target = workloads.find(session, options.workload)
    phase, message = state_of(target)
    deadline = deadline_after(options.timeout)
    printed = ""
    progressed_at = time.monotonic()
    while options.watch and phase not in FINAL_PHASES and time.monotonic() < deadline:
        if phase not in HALTED_PHASES:
            progressed_at = time.monotonic()
        elif not options.timeout and time.monotonic() - progressed_at >= MAX_HALT_SECONDS:
            break
        if message != printed:
            print(escape_controls(message), file=sys.stderr if options.output else sys.stdout, flush=True)
            printed = message
        time.sleep(workloads.POLL_SECONDS)
        outage_seconds = deadline - time.monotonic() if options.timeout else MAX_OUTAGE_SECONDS
        target = retry_during_outage(
            partial(workloads.read, session, target.name),
            outage_seconds,
            interval=workloads.POLL_SECONDS,
            announce=True,
        )
        phase, message = state_of(target)
    details = msgspec.to_builtins(target.rollout.status) if target.rollout else {}
    if not print_data(options, {**details, "phase": phase, "message": message}):
        print(escape_controls(f"{phase}: {message}"))
        if target.rollout:
            _print_waves(target.rollout.status, all_nodes=options.all_nodes)
    if options.watch and phase not in FINAL_PHASES:
        if not options.timeout:
            raise UsageError(
                f"the rollout is {phase.lower()}. Remove the cause, or keep waiting with --timeout"
            )
        raise UsageError("timed out while waiting for the rollout, which continues")
    return int(phase in FAILED_PHASES)


def run_history(session: Session, options: argparse.Namespace) -> None:
    """List the revisions of a workload, and the latest decisions of its rollouts."""
    target = workloads.find(session, options.workload)
    items = history_rows(workloads.revisions_of(session, target), target.rollout)
    decisions = target.rollout.status.history if target.rollout else ()
    if print_data(options, {"items": items, "decisions": list(map(msgspec.to_builtins, decisions))}):
        return
    print_records(options, items, empty="The workload has no revisions yet.")
    if decisions:
        print()
        rows = [[each.time, each.revision, each.subject, each.state, each.message] for each in decisions]
        print_table(["TIME", "HASH", "SUBJECT", "STATE", "MESSAGE"], rows)


def _staged_state(staged: StagedRolloutStatus) -> tuple[str, str]:
    if staged.config_obstacle:
        return "Blocked", staged.config_obstacle
    if staged.phase != "Complete":
        return staged.phase, staged.message
    if staged.reason == "TooManyFailures":
        return "Failed", staged.message
    # A revision is stable before it runs everywhere, for example after `undo` or `unpin`.
    if late := next((node for node in staged.nodes if node.state not in FINAL_NODE_STATES), None):
        message = f"{staged.message} Node {late.name} is {late.state.lower()}. {late.message}"
        return "Blocked" if staged.reason else "Progressing", message.rstrip()
    return "Complete", staged.message


def _awaits_pods(staged: StagedRolloutStatus, workload: Workload) -> bool:
    """Return whether a complete rollout lacks ready pods that no offline or failed node explains."""
    if _staged_state(staged)[0] != "Complete":
        return False
    working = [
        node
        for node in staged.nodes
        if node.state not in {"Offline", "Failed"} and node.reason != NODE_OFFLINE
    ]
    excused_count = len(staged.nodes) - len(working)
    if any(node.reason == "NotReady" for node in working):
        return True
    # The list of nodes shows neither the pods that have no node yet, nor the number of pods on a node.
    ready, desired = ready_and_desired(workload)
    if excused_count and any(node.soaked for node in staged.nodes):
        return ready < min(desired, len(working))
    return not working or ready < min(desired, max(desired - excused_count, len(working)))


def _state_without_remaining_work(target: workloads.Target) -> tuple[str, str]:
    ready, _ = ready_and_desired(target.workload)
    if ready:
        return "Complete", "The pods are updated and ready."
    if not isinstance(target.workload, DaemonSet):
        return "Complete", "The workload has no pods."
    nodes = target.rollout.status.nodes if target.rollout else ()
    # A DaemonSet does not count its offline nodes.
    if any(node.state == "Offline" or node.reason == NODE_OFFLINE for node in nodes):
        return "Progressing", "The pods start when one of their nodes is online."
    return "Complete", "The DaemonSet has no pods, because it selects no node that is online."


def state_of(target: workloads.Target) -> tuple[str, str]:
    """Return the phase of a workload's rollout, and a sentence that explains it."""
    if target.rollout and not _awaits_pods(target.rollout.status, target.workload):
        return _staged_state(target.rollout.status)
    workload = target.workload
    if workload.status is None or workload.status.observed_generation != workload.metadata.generation:
        return "Progressing", "The server has not processed the latest change yet."
    if not (remaining := remaining_work(workload)):
        return _state_without_remaining_work(target)
    if any(each.reason == "ProgressDeadlineExceeded" for each in workload.status.conditions):
        return "Failed", f"The progress deadline has passed. {remaining} To see why, run: edgekube status"
    if obstacle := rollout_obstacle(workload):
        return "Paused", f"{remaining} {obstacle}"
    return "Progressing", f"{remaining} If this lasts, run: edgekube status" if target.rollout else remaining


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


def _print_waves(status: StagedRolloutStatus, *, all_nodes: bool) -> None:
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
