"""Offer the fixes of `edgekube status --fix` before `edgekube up` starts a cluster."""

import sys
from collections.abc import Sequence
from pathlib import Path

from edgekube.cli.confirmation import agrees
from edgekube.install import fixes
from edgekube.install.firmware.preparation import logged
from edgekube.lib.problems import Problem
from edgekube.lib.problems.entry import FIX_AND_REBOOT, REBOOT


def offer_fixes(failures: Sequence[Problem], root: Path) -> str:
    """Apply the available fixes if the user agrees. Without a terminal, nothing changes.

    Args:
        failures: The failed checks, which have already been printed.
        root: The directory at which the machine's file system is mounted.

    Returns:
        The advice to print when the cluster is ready, or "" if no reboot is needed.
    """
    steps = fixes.plan_fixes(failures, root)
    command = FIX_AND_REBOOT
    if steps and sys.stdin.isatty() and sys.stderr.isatty():
        changes = "".join(f"  {step.summary}\n" for step in steps)
        print(f"\nedgekube can fix this now, and does not reboot:\n{changes}", end="", file=sys.stderr)
        if agrees("Apply these changes?"):
            for step in logged(steps, fixes.undo_log(root)):
                step.apply()
            print("To revert the changes, run: sudo edgekube status --undo")
            command = REBOOT
    if not fixes.needs_reboot(failures):
        if all(each.command != REBOOT for each in failures):
            return ""
        command = REBOOT
    return f"This board needs a reboot before it can run all pods. When you are ready, run: {command}"
