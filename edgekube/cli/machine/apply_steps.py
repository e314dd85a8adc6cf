"""Print and apply the steps that configure a machine, supporting `--dry-run` and `-o json`."""

import argparse
import json
from collections.abc import Sequence

import msgspec

from edgekube.api.edge.problems import ListedProblem
from edgekube.install.local.preflight import describe
from edgekube.install.steps import Step
from edgekube.install.systemd import RestartUnit
from edgekube.lib.problems import Problem
from edgekube.lib.problems.entry import REBOOT


def apply_steps(steps: Sequence[Step], options: argparse.Namespace) -> None:
    """Print and apply each step. In a dry run, print the step's diff instead of applying it.

    Args:
        steps: The planned changes.
        options: The parsed `--dry-run` and `-o` options.
    """
    for step in steps:
        if not options.output:
            print(
                f"{step.summary} (dry run)\n{step.diff()}".rstrip("\n") if options.dry_run else step.summary,
                flush=True,
            )
        if not options.dry_run:
            step.apply()
    if not steps and not options.output:
        print("nothing to change")


def print_result(
    steps: Sequence[Step], options: argparse.Namespace, *, problems: Sequence[Problem] = ()
) -> None:
    """Print the problems of the machine. With `-o json`, print them together with the applied steps."""
    if not options.output:
        for problem in problems:
            print(describe(problem))
        return
    result = {
        "changed": bool(steps),
        "steps": [step.summary for step in steps],
        "diff": "".join(step.diff() for step in steps),
        "restarted": [step.unit for step in steps if isinstance(step, RestartUnit)],
        "problems": [msgspec.to_builtins(ListedProblem.of(problem)) for problem in problems],
        "reboot_required": any(problem.command == REBOOT for problem in problems),
    }
    print(json.dumps(result, indent=2))
