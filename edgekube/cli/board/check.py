"""`edgekube board check`: is this board fit to be a node? The running kernel is the judge, not the files."""

import argparse

from edgekube.cli.machine import changes, doctor


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments."""
    changes.add_output(parser)


def run(options: argparse.Namespace) -> int:
    """Print the result of each check; the exit code is 1 if one is fatal."""
    return doctor.report(doctor.check_machine(), options)
