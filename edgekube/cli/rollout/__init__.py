"""The `edgekube rollout` subcommands."""

import argparse

from edgekube.cli.commands import Command
from edgekube.cli.parsing import describe

SUBCOMMANDS = (
    Command("status", "show the progress of a rollout by wave and node", "rollout.staged"),
    Command("pause", "stop a rollout from updating further nodes", "rollout.staged"),
    Command("resume", "continue a paused rollout, or retry one that has failed", "rollout.staged"),
    Command("abort", "roll an unfinished rollout back", "rollout.staged"),
    Command("pin", "keep a node on one revision of a workload", "rollout.staged"),
    Command("unpin", "let a pinned node follow the rollouts again", "rollout.staged"),
)


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube rollout`."""
    describe(
        parser,
        """
        A DaemonSet, Deployment or StatefulSet is updated in waves if it names a RolloutPolicy in the
        annotation `edgekube.io/rollout-policy`. A rollout starts whenever the workload's pod template
        changes.
        """,
        examples="""
        # Follow a rollout until it is complete or rolled back
        edgekube rollout status daemonset/sensor --watch
        """,
    )
