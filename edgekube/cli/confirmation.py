"""Request the user's confirmation before a command deletes or abandons data."""

import argparse
import sys

from edgekube.cli.parsing import UsageError
from edgekube.cli.terminal import escape_controls


def add_yes(parser: argparse.ArgumentParser) -> None:
    """Add the option that replaces the prompt."""
    parser.add_argument("-y", "--yes", action="store_true", help="do not prompt for confirmation")


def confirm(options: argparse.Namespace, warning: str, *, hint: str = "Add --yes to confirm.") -> None:
    """Print a warning on standard error and prompt for confirmation, unless `--yes` was given.

    Args:
        warning: Complete sentences that describe the consequences.
        hint: The sentence that explains how a script can continue.

    Raises:
        UsageError: The user does not agree, or standard input is not a terminal.
    """
    if options.yes:
        return
    if not sys.stdin.isatty():
        raise UsageError(f"{warning} {hint}")
    if not agrees(f"{warning} Continue?"):
        raise UsageError("the command was canceled, and nothing was changed")


def agrees(question: str) -> bool:
    """Prompt on standard error, and return whether the user answers yes. The default is no."""
    print(f"{escape_controls(question)} [y/N] ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip().lower() in {"y", "yes"}
