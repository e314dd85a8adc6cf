"""The `edgekube rollout` subcommands, which work for workloads with and without a RolloutPolicy.

`workloads` finds the workload and its StagedRollout. `progress` shows rollouts, and `control` changes them.
"""

import argparse

from edgekube.cli.commands import Command
from edgekube.cli.parsing import describe

SUBCOMMANDS = (
    Command("list", "list the workloads and the state of their rollouts", "rollout.progress"),
    Command("status", "follow a rollout until it ends", "rollout.progress"),
    Command("history", "list the revisions of a workload and the latest decisions", "rollout.progress"),
    Command("restart", "replace all pods of a workload", "rollout.control"),
    Command("undo", "return a workload to an earlier revision", "rollout.control", aliases=("rollback",)),
    Command("pause", "stop a rollout from updating further pods", "rollout.control"),
    Command("resume", "continue a paused rollout, or retry one that has failed", "rollout.control"),
    Command("promote", "skip the remaining waves and the maintenance window", "rollout.control"),
    Command("abort", "roll a staged rollout back without changing the workload", "rollout.control"),
    Command("pin", "keep a node on one revision of a workload", "rollout.control"),
    Command("unpin", "let a pinned node follow the rollouts again", "rollout.control"),
)


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube rollout`."""
    describe(
        parser,
        """
        A rollout starts whenever the pod template of a DaemonSet, Deployment or StatefulSet changes. It is
        staged in waves if the workload names a RolloutPolicy in the annotation `edgekube.io/rollout-policy`.
        Only `promote`, `abort`, `pin` and `unpin` require a policy.
        """,
        examples="""
        # Follow a rollout until it is complete or rolled back
        edgekube rollout status daemonset/sensor
        """,
    )
