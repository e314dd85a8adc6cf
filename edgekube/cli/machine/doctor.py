"""`edgekube doctor`: run all checks on this machine or on every node, and mend what a line in a file can."""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from edgekube.board.base import PreflightFailure
from edgekube.cli.cluster import doctor_fleet
from edgekube.cli.machine import changes
from edgekube.cli.parsing import UsageError
from edgekube.provision.steps import Step

ROOT = Path("/")


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments."""
    parser.epilog = "The exit code is 1 if a check says FAIL."
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument(
        "--fix", action="store_true", help="change the lines that the checks name; never reboots"
    )
    mode.add_argument("--undo", action="store_true", help="take back what --fix changed")
    mode.add_argument(
        "--fleet", action="store_true", help="check all nodes of the cluster, from any computer"
    )
    parser.add_argument("-l", "--selector", default="", help="with --fleet: only nodes with these labels")
    changes.add(parser)


def run(options: argparse.Namespace) -> int:
    """Fix or undo if told to, then check."""
    if options.fleet:
        return doctor_fleet.run(options)
    if not sys.platform.startswith("linux"):
        raise UsageError("run it on the board, or check all boards from here: edgekube doctor --fleet")
    from edgekube.provision import fixes  # noqa: PLC0415 - not on laptops

    failures = check_machine(remember=not options.dry_run)
    steps: list[Step] = []
    if options.fix or options.undo:
        steps = fixes.plan_fixes(failures, ROOT) if options.fix else fixes.plan_undo(ROOT)
        changes.carry_out(steps, options, log=fixes.undo_log(ROOT) if options.fix else None)
    if steps and not options.dry_run:
        failures = check_machine()
    code = report(failures, options, steps=steps)
    # So that `--fix && reboot` goes on.
    return 0 if steps or options.undo else code


def check_machine(*, remember: bool = True) -> Sequence[PreflightFailure]:
    """Run every check; raises UsageError without root."""
    from edgekube.board.preflight import Depth  # noqa: PLC0415
    from edgekube.cli.machine.host import need_root  # noqa: PLC0415
    from edgekube.machine import preflight  # noqa: PLC0415 - not on laptops
    from edgekube.provision import settings  # noqa: PLC0415

    need_root("checking a board")
    return preflight.failures_of(settings.in_effect(), Depth.ALL, remember=remember)


def report(
    failures: Sequence[PreflightFailure], options: argparse.Namespace, *, steps: Sequence[Step] = ()
) -> int:
    """Print the result of each check; return the exit code."""
    from edgekube.board.preflight import CHECKS  # noqa: PLC0415 - not on laptops

    if options.output:
        changes.print_json(steps, failures)
    else:
        failed = {failure.check for failure in failures}
        print("OK   " + ", ".join(check.name for check in CHECKS if check.name not in failed))
        for failure in failures:
            print(failure.describe())
    return int(any(failure.fatal for failure in failures))
