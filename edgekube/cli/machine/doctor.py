"""Implement `edgekube doctor`, which runs the health checks on this machine or all nodes.

With `--fix`, it also fixes the problems that only need a changed line in a configuration file.
"""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from edgekube.cli.cluster import doctor_fleet
from edgekube.cli.hints import pasteable
from edgekube.cli.machine import apply_steps
from edgekube.cli.parsing import UsageError, describe
from edgekube.host.board.base import PreflightFailure
from edgekube.install.steps import Step
from edgekube.lib.problems import ProblemError

ROOT = Path("/")


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        The checks cover the kernel, the boot settings, the hardware and the installed services. Each failed
        check is printed with its fix. Checking this machine needs root.

        The exit code is 1 if a check reports `FAIL`.
        """,
        examples="""
        # Check this machine
        sudo edgekube doctor

        # Fix its boot settings, and reboot
        sudo edgekube doctor --fix && sudo reboot

        # Check all nodes from your own computer
        edgekube doctor --fleet
        """,
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument(
        "--fix",
        action="store_true",
        help="apply the configuration changes that the checks suggest, without rebooting",
    )
    mode.add_argument("--undo", action="store_true", help="revert the changes made by --fix")
    mode.add_argument(
        "--fleet", action="store_true", help="check all nodes of the cluster, from any computer"
    )
    parser.add_argument(
        "-l",
        "--selector",
        default="",
        help="with --fleet: check only the nodes that match this label selector (default: all nodes)",
    )
    parser.add_argument(
        "--data-dir",
        type=Path,
        metavar="DIR",
        help=(
            "check the cluster that `edgekube up --data-dir DIR` started on this machine (default: the "
            "installed cluster)"
        ),
    )
    apply_steps.add(parser)


def run(options: argparse.Namespace) -> int:
    """Run the health checks of `edgekube doctor`, and apply or undo fixes if requested."""
    if options.fleet:
        return doctor_fleet.run(options)
    if not sys.platform.startswith("linux"):
        raise UsageError(
            "this command checks a Linux machine. Run it on the board, or check all boards from "
            "here: edgekube doctor --fleet"
        )
    from edgekube.install import fixes  # noqa: PLC0415 - Linux only

    failures = check_machine(remember=not options.dry_run)
    steps: list[Step] = []
    if options.fix or options.undo:
        steps = fixes.plan_fixes(failures, ROOT) if options.fix else fixes.plan_undo(ROOT)
        apply_steps.apply_steps(steps, options, log=fixes.undo_log(ROOT) if options.fix else None)
    if steps and not options.dry_run:
        failures = check_machine()
    code = report([*check_services(options.data_dir), *failures], options, steps=steps)
    # Succeed after applying fixes, so that `edgekube doctor --fix && reboot` reboots.
    return 0 if steps or options.undo else code


def check_machine(*, remember: bool = True) -> Sequence[PreflightFailure]:
    """Run every preflight check on this machine and return the failed checks.

    Args:
        remember: Whether to record on disk that a check has recommended a reboot.

    Raises:
        UsageError: The process does not run as root.
    """
    from edgekube.cli.machine.host import need_root  # noqa: PLC0415
    from edgekube.host.board.preflight import Depth  # noqa: PLC0415
    from edgekube.install import settings  # noqa: PLC0415
    from edgekube.install.local import preflight  # noqa: PLC0415 - Linux only

    need_root("checking a board")
    return preflight.failures_of(settings.in_effect(), Depth.ALL, remember=remember)


def check_services(data_dir: Path | None) -> list[PreflightFailure]:
    """Make this machine's server and agent run their health checks, and return their problems.

    Args:
        data_dir: The data directory that was passed to `edgekube up`, or None for the default.
    """
    from edgekube.cli.machine.cluster_flags import local_installation  # noqa: PLC0415 - Linux only
    from edgekube.install.local import health  # noqa: PLC0415

    try:
        cluster, installed = local_installation(data_dir)
    except ProblemError as error:
        problems = [error.problem]
    else:
        services = health.services_of(cluster, installed)
        is_stopped = data_dir is not None and not services
        problems = [health.stopped(cluster)] if is_stopped else health.problems_of(health.check(services))
    return [
        PreflightFailure(
            each.message,
            f"{each.remedy} {pasteable(each.command)}".rstrip(),
            fatal=True,
            reason=each.reason,
        )
        for each in problems
    ]


def report(
    failures: Sequence[PreflightFailure], options: argparse.Namespace, *, steps: Sequence[Step] = ()
) -> int:
    """Print the result of each check.

    Args:
        failures: The checks that failed.
        options: The parsed `-o` option.
        steps: The fixes that were applied. They appear only in JSON output.

    Returns:
        The exit code, which is 1 if a failure is fatal and 0 otherwise.
    """
    from edgekube.host.board.preflight import CHECKS  # noqa: PLC0415 - Linux only

    if options.output:
        apply_steps.print_result(steps, options, problems=failures)
    else:
        failed = {failure.check for failure in failures}
        print("OK   " + ", ".join(check.name for check in CHECKS if check.name not in failed))
        for failure in failures:
            print(failure.describe())
    return int(any(failure.fatal for failure in failures))
