"""Implement the `edgekube rollout` subcommands that start, stop or reverse a rollout."""

import argparse
import time
from collections.abc import Mapping

from edgekube.api.edge import staged_rollouts
from edgekube.api.helpers.rollouts import restart_spec, rollout_obstacle
from edgekube.api.kinds.edgekube_rollouts_v1 import STAGED_ROLLOUTS, StagedRollout
from edgekube.cli.names import node_name, select
from edgekube.cli.parsing import UsageError, describe
from edgekube.cli.rollout.revisions import last_working, restored_template
from edgekube.cli.rollout.workloads import CHANGE_CAUSE, Target, add_workload, find, path_of, revisions_of
from edgekube.cli.session import Session
from edgekube.lib.json_types import JsonObject


def add_restart(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube rollout restart`."""
    describe(
        parser,
        """
        The restart is a rollout, so it follows the waves and the maintenance window of a policy.
        """,
        examples="""
        # Restart an app without a policy after you have changed its ConfigMap
        edgekube rollout restart deployment/web
        """,
    )
    add_workload(parser)


def add_undo(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube rollout undo`."""
    describe(
        parser,
        """
        The command restores the previous pod template. With a policy, it skips the revisions that failed or
        did not finish. If a staged rollout is unfinished or was rolled back, it restores the stable template.
        """,
        examples="""
        # Undo the last change
        edgekube rollout undo deployment/web
        """,
    )
    add_workload(parser)
    parser.add_argument(
        "--to-revision",
        default="0",
        help="a number or a hash from `edgekube rollout history` (default: the previous or stable revision)",
    )


def add_pause(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube rollout pause`."""
    describe(
        parser,
        """
        Nodes that are switching finish their update. A paused rollout is still rolled back if too many nodes
        fail. The pause also applies to later changes. Without a policy, only a Deployment can be paused.
        """,
        examples="""
        # Pause a rollout
        edgekube rollout pause daemonset/sensor
        """,
    )
    add_workload(parser)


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
    add_workload(parser)


def add_promote(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube rollout promote`."""
    describe(
        parser,
        """
        All nodes get the current revision now, as fast as the workload's maxUnavailable allows. The rollout
        is still rolled back if too many nodes fail. The command ends a pause. Later changes use waves.
        """,
        examples="""
        # Release an urgent fix, or an undo, to all nodes
        edgekube rollout promote daemonset/sensor
        """,
    )
    add_workload(parser)


def add_abort(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube rollout abort`."""
    describe(
        parser,
        """
        The updated nodes return to the stable revision, without waiting for a maintenance window. The
        workload itself is not changed. To revert a rollout that is complete, use `edgekube rollout undo`.
        """,
        examples="""
        # Roll back
        edgekube rollout abort daemonset/sensor
        """,
    )
    add_workload(parser)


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

        # Move a node to revision 3 of edgekube rollout history
        edgekube rollout pin daemonset/sensor pi2 --revision 3
        """,
    )
    add_workload(parser)
    parser.add_argument("node", type=node_name, metavar="NODE", help="the name of the node")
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
    add_workload(parser)
    parser.add_argument("node", type=node_name, metavar="NODE", help="the name of the node")


def run_restart(session: Session, options: argparse.Namespace) -> None:
    """Replace the pods of a workload."""
    target = find(session, options.workload)
    if target.rollout and target.rollout.status.phase == "RolledBack":
        raise UsageError(
            "a restart would release the version that was rolled back. Restore the stable version first: "
            f"edgekube rollout undo {target.name}"
        )
    if obstacle := _obstacle(target):
        raise UsageError(f"cannot restart {target.name}. {obstacle}")
    session.patch(path_of(target.name), {"spec": restart_spec(time.time())})
    print(f"The restart has begun. To follow it, run: edgekube rollout status {target.name}")


def run_undo(session: Session, options: argparse.Namespace) -> None:
    """Restore an earlier pod template of a workload."""
    target = find(session, options.workload)
    revisions = {each.hash: each for each in revisions_of(session, target)}
    status = (target.rollout or StagedRollout()).status
    if options.to_revision != "0":
        requested = options.to_revision
    elif target.rollout and (status.phase != "Complete" or status.config_obstacle):
        requested = str(status.revisions.get(status.stable_revision, status.stable_revision))
    elif getattr(target.workload.spec, "paused", False):
        # A paused Deployment creates no revision for a change, so the previous one would be too old.
        raise UsageError(f"{target.name} is paused. Resume it, or pass --to-revision")
    elif working := last_working(list(revisions.values())[:-1], status):
        requested = str(working.number)
    elif len(revisions) > 1:
        raise UsageError(f"no earlier revision of {target.name} has worked. To use one, pass --to-revision")
    else:
        raise UsageError(f"{target.name} has no earlier revision")
    chosen = revisions[_select_revision(requested, {key: each.number for key, each in revisions.items()})]
    patch = {
        "metadata": {"annotations": {CHANGE_CAUSE: chosen.cause or None}},
        "spec": {"template": {**restored_template(chosen, target.rollout), "$patch": "replace"}},
    }
    session.client.send(
        "PATCH", path_of(target.name), patch, content_type="application/strategic-merge-patch+json"
    )
    print(f"{target.name} now has the template of revision {chosen.number}. {_obstacle(target)}".rstrip())


def run_pause(session: Session, options: argparse.Namespace) -> None:
    """Pause a rollout."""
    target = find(session, options.workload)
    if target.rollout is None and target.name.kind == "deployment":
        session.patch(path_of(target.name), {"spec": {"paused": True}})
    else:
        _patch(session, _staged(target), staged_rollouts.pause_patch())
    print(f"The rollout of {target.name} is paused.")


def run_resume(session: Session, options: argparse.Namespace) -> None:
    """Continue or retry a rollout."""
    outcome = "is not paused"
    target = find(session, options.workload)
    if getattr(target.workload.spec, "paused", False):
        session.patch(path_of(target.name), {"spec": {"paused": None}})
        outcome = "is resumed"
    if target.rollout:
        patch = staged_rollouts.resume_patch(target.rollout)
        _patch(session, target.rollout, patch)
        outcome = "is retried" if "attempt" in patch["spec"] else "is resumed"
    print(f"The rollout of {target.name} {outcome}.")


def run_promote(session: Session, options: argparse.Namespace) -> None:
    """Skip the waves and the maintenance window of a rollout."""
    target = find(session, options.workload)
    rollout = _staged(target)
    status = rollout.status
    if status.phase == "RolledBack" or status.reason == "TooManyFailures":
        raise UsageError(f"the rollout has failed. To retry it, run: edgekube rollout resume {target.name}")
    if obstacle := rollout_obstacle(target.workload):
        raise UsageError(f"cannot promote {target.name}. {obstacle}")
    _patch(session, rollout, staged_rollouts.promote_patch(rollout))
    print(f"Revision {status.revision} of {target.name} is released to all nodes.")
    print("A node in its metered hours, or without budget, still defers a large download.")
    if kept := next((node for node in status.nodes if node.reason == staged_rollouts.AWAITS_REPAIR), None):
        print(f"Node {kept.name} is an exception. {kept.message}")


def run_abort(session: Session, options: argparse.Namespace) -> None:
    """Roll an unfinished rollout back."""
    name, _, rollout = find(session, options.workload)
    if rollout is None or rollout.status.phase == "Complete":
        raise UsageError(
            "no staged rollout is in progress. To return to the previous revision, run: "
            f"edgekube rollout undo {name}"
        )
    _patch(session, rollout, staged_rollouts.abort_patch(rollout))
    print(f"The nodes of {name} return to revision {rollout.status.stable_revision}.")


def run_pin(session: Session, options: argparse.Namespace) -> None:
    """Pin a node to a revision."""
    target = find(session, options.workload)
    rollout = _staged(target)
    running = {each.name: each.revision for each in rollout.status.nodes}
    revision = running[select("the workload's node", options.node, running)] or rollout.status.stable_revision
    if options.revision:
        revision = _select_revision(options.revision, rollout.status.revisions)
    _patch(session, rollout, staged_rollouts.pin_patch(options.node, revision))
    print(f"Node {options.node} is pinned to revision {revision} of {target.name}.")
    numbers = rollout.status.revisions
    if numbers.get(revision, 0) < numbers.get(running.get(options.node, ""), 0):
        print(
            "That revision is older. A working pod that writes to a PersistentVolumeClaim is not downgraded, "
            "and files in hostPath volumes are not restored."
        )


def run_unpin(session: Session, options: argparse.Namespace) -> None:
    """Remove the pin of a node."""
    target = find(session, options.workload)
    rollout = _staged(target)
    select("pinned node", options.node, rollout.spec.pins)
    _patch(session, rollout, staged_rollouts.pin_patch(options.node, None))
    print(f"Node {options.node} follows the rollouts of {target.name} again.")


def _select_revision(requested: str, numbers: Mapping[str, int]) -> str:
    """Return the key of `numbers` for a revision's number or hash, or raise UsageError."""
    for revision, number in numbers.items():
        # A StatefulSet's revisions have its name in front of the hash.
        if requested.rpartition("-")[2] in {revision.rpartition("-")[2], str(number)}:
            return revision
    known = sorted(numbers.items(), key=lambda item: item[1])
    listed = ", ".join(f"{number} ({revision})" for revision, number in known)
    raise UsageError(f"the workload has no revision {requested}. Its revisions are: {listed}")


def _obstacle(target: Target) -> str:
    if target.rollout and target.rollout.spec.paused:
        return f"Its rollout is paused. To continue, run: edgekube rollout resume {target.name}"
    return rollout_obstacle(target.workload)


def _staged(target: Target) -> StagedRollout:
    if target.rollout is None:
        kind, namespace, name = target.name
        raise UsageError(
            f"{target.name} names no RolloutPolicy. To name one, run: kubectl annotate {kind}/{name} "
            f"--namespace {namespace} {staged_rollouts.POLICY_ANNOTATION}=POLICY"
        )
    return target.rollout


def _patch(session: Session, rollout: StagedRollout, patch: JsonObject) -> None:
    session.patch(STAGED_ROLLOUTS.path(rollout.metadata.namespace, rollout.metadata.name), patch)
