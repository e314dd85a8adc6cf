"""The `edgekube board` subcommands, which manage boards and their SD cards.

`prepare`, `check` and `try` work on an SD card or on the local board. `list`, `approve`, `deny` and `remove`
use the API server to control which boards belong to the cluster. `SUBCOMMANDS` names the module of each
subcommand. A module is imported only when its subcommand is used.
"""

import argparse
import importlib
import sys
from typing import Any, NamedTuple

from edgekube.cli.parsing import Parser, UsageError, add_api_options, split_command_name


class Subcommand(NamedTuple):
    """A subcommand of `edgekube board`. Its module defines `add(parser)` and `run(options)`."""

    name: str
    help: str
    module: str
    api: bool = False
    """True if the subcommand connects to an API server and takes kubectl's connection options."""
    linux: bool = False
    """True if the subcommand works only on Linux."""


SUBCOMMANDS = (
    Subcommand("check", "check that this board meets the requirements of a node", "check", linux=True),
    Subcommand(
        "list",
        "list the cluster's boards and the boards that are waiting for approval",
        "list_boards",
        api=True,
    ),
    Subcommand(
        "approve", "allow boards that are waiting for approval to join the cluster", "approve", api=True
    ),
    Subcommand("deny", "reject the join requests of boards that are waiting for approval", "deny", api=True),
    Subcommand("prepare", "prepare a flashed SD card, or this running board, to be a node", "prepare"),
    Subcommand(
        "try", "boot a new kernel or system once, and keep it if the node is healthy", "try_boot", linux=True
    ),
    Subcommand("remove", "remove boards from the cluster and revoke their certificates", "remove", api=True),
)


def add(parser: argparse.ArgumentParser) -> None:
    """Add all subcommands to `parser`. This is used for help and shell completion."""
    subparsers = parser.add_subparsers(dest="board_verb", metavar="COMMAND", required=True)
    for subcommand in SUBCOMMANDS:
        subparser = subparsers.add_parser(subcommand.name, help=subcommand.help)
        if _is_supported(subcommand):
            _add_subcommand_arguments(subcommand, subparser)


def run_words(words: list[str]) -> int | None:
    """Run the subcommand named in the arguments, importing only that subcommand's module.

    Returns:
        The exit code, or None if the arguments name no subcommand.
    """
    name, rest = split_command_name(words)
    subcommand = next((each for each in SUBCOMMANDS if each.name == name), None)
    if subcommand is None:
        return None
    if not _is_supported(subcommand):
        raise UsageError(f"edgekube board {name} works on Linux only. Run it on the board")
    parser = Parser(
        prog=f"edgekube board {name}", description=f"{subcommand.help[0].upper()}{subcommand.help[1:]}."
    )
    _add_subcommand_arguments(subcommand, parser)
    code: int = _module(subcommand).run(parser.parse(rest))
    return code


def run(options: argparse.Namespace) -> int:
    """Raise UsageError, because the arguments of `edgekube board` start with no subcommand.

    Valid subcommands never reach this function, because `run_words` runs them first.
    """
    raise UsageError(f"put the subcommand first: edgekube board {options.board_verb} …")


def _is_supported(subcommand: Subcommand) -> bool:
    return not subcommand.linux or sys.platform.startswith("linux")


def _add_subcommand_arguments(subcommand: Subcommand, parser: argparse.ArgumentParser) -> None:
    _module(subcommand).add(parser)
    if subcommand.api:
        add_api_options(parser)


def _module(subcommand: Subcommand) -> Any:
    return importlib.import_module(f"{__name__}.{subcommand.module}")
