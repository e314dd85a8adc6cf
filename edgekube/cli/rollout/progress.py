"""Implement `edgekube rollout list`, `status` and `history`."""

import argparse
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from functools import partial

import msgspec

from edgekube.api.edge.staged_rollouts import POLICY_ANNOTATION, rollout_name
from edgekube.api.helpers.rollouts import Workload
from edgekube.api.kinds.edgekube_rollouts_v1 import StagedRolloutStatus
from edgekube.cli.names import Name, listed_namespace
from edgekube.cli.output import add_output, print_data, print_records, print_table
from edgekube.cli.parsing import UsageError, add_all_namespaces, add_duration, deadline_after, describe
from edgekube.cli.progress import retry_during_outage
from edgekube.cli.rollout import workloads
from edgekube.cli.rollout.revisions import history_rows
from edgekube.cli.rollout.state import read_state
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
    add_all_namespaces(parser)
    add_output(parser)


def add_status(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube rollout status`."""
    describe(
        parser,
        """
        The exit code is 1 if the rollout has failed or was rolled back. For a staged rollout, the command
        also shows each wave and node. Without --timeout, it fails when the rollout has been blocked or
        paused for two minutes, or when the server has been unavailable for 15 minutes. A first revision is
        blocked while `edgekube status` reports why its pods cannot start.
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
            phase, message = read_state(session, workloads.Target(name, workload, rollout))
            items.append({"workload": str(name), "policy": policy, "phase": phase, "message": message})
    print_records(options, items, empty=f"There are no workloads in {namespace or 'any namespace'}.")


def run_status(session: Session, options: argparse.Namespace) -> int:
    """Print the progress of one rollout."""
    target = workloads.find(session, options.workload)
    phase, message = read_state(session, target)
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
        target, phase, message = retry_during_outage(
            partial(_read_again, session, target.name),
            outage_seconds,
            interval=workloads.POLL_SECONDS,
            announce=True,
        )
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


def _read_again(session: Session, name: Name) -> tuple[workloads.Target, str, str]:
    target = workloads.read(session, name)
    return target, *read_state(session, target)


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
