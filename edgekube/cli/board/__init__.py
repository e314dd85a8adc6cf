"""`edgekube board`: a table of verbs for boards and their cards. A module is imported when its verb is used."""

import argparse
import importlib
import sys
from typing import Any, NamedTuple

from edgekube.cli.parsing import Parser, UsageError, add_api_options, split_verb


class Verb(NamedTuple):
    """One verb of `edgekube board`; its module in this package has `add(parser)` and `run(options)`."""

    name: str
    help: str
    module: str
    api: bool = False
    """Talks to an API server, and takes kubectl's connection options."""
    linux: bool = False
    """Works on Linux only."""


VERBS = (
    Verb("check", "check that this board is fit to be a node", "check", linux=True),
    Verb("list", "list the cluster's boards, and those that wait for approval", "list_boards", api=True),
    Verb("approve", "let boards in that wait for approval", "approve", api=True),
    Verb("deny", "refuse boards that wait for approval", "deny", api=True),
    Verb("prepare", "prepare a flashed card, or this running board, to be a node", "prepare"),
    Verb(
        "try", "boot a new kernel or system once, and keep it if the node is healthy", "try_boot", linux=True
    ),
    Verb("remove", "remove boards from the cluster and refuse their certificates", "remove", api=True),
)


def add(parser: argparse.ArgumentParser) -> None:
    """Declare all verbs, for help and completion."""
    verbs = parser.add_subparsers(dest="board_verb", metavar="COMMAND", required=True)
    for verb in VERBS:
        own = verbs.add_parser(verb.name, help=verb.help)
        if _works_here(verb):
            _declare(verb, own)


def run_words(words: list[str]) -> int | None:
    """Run the verb that `words` name, with options before or after it; None if they name none."""
    name, rest = split_verb(words)
    verb = next((each for each in VERBS if each.name == name), None)
    if verb is None:
        return None
    if not _works_here(verb):
        raise UsageError(f"edgekube board {name} works on Linux only; run it on the board")
    parser = Parser(prog=f"edgekube board {name}", description=f"{verb.help[0].upper()}{verb.help[1:]}.")
    _declare(verb, parser)
    code: int = _module(verb).run(parser.parse(rest))
    return code


def run(options: argparse.Namespace) -> int:
    """Refuse a command line in which `run_words` found no verb."""
    raise UsageError(f"name the command first: edgekube board {options.board_verb} …")


def _works_here(verb: Verb) -> bool:
    return not verb.linux or sys.platform.startswith("linux")


def _declare(verb: Verb, parser: argparse.ArgumentParser) -> None:
    _module(verb).add(parser)
    if verb.api:
        add_api_options(parser)


def _module(verb: Verb) -> Any:
    return importlib.import_module(f"{__name__}.{verb.module}")
