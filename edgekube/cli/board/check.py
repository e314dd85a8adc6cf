"""Implement `edgekube node check`, which checks whether this board can run as a node.

The checks inspect the running kernel, not the boot configuration files.
"""

import argparse

from edgekube.cli.machine import apply_steps, doctor
from edgekube.cli.parsing import describe


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        The checks inspect the running kernel, so reboot first if you have changed the boot settings. This
        command needs root. The exit code is 1 if a check reports `FAIL`.
        """,
        examples="""
        # Check this board
        sudo edgekube node check
        """,
    )
    apply_steps.add_output(parser)


def run(options: argparse.Namespace) -> int:
    """Print the result of each check. Return 1 if a check found a fatal problem."""
    return doctor.report(doctor.check_machine(), options)
