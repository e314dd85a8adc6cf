"""The keys of the settings file, derived from the parsers of `server` and `agent`: a new flag is a new key."""

import argparse
import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from edgekube.cli.machine import agent, server
from edgekube.cli.parsing import Parser, UsageError
from edgekube.provision.settings import (
    AGENT,
    OF_K3S,
    SANDBOX,
    SERVER,
    Flag,
    FlagTable,
    Settings,
    arguments,
    check_keys,
)

VERBS = {SERVER: server, AGENT: agent}
ONE_START_ONLY = frozenset({"--listen-fd", "--cluster-reset"})
"""Flags that would do harm at every start of a service."""
_PREFIX = "setting:"
_HELP = {
    "data-dir": "holds server/ and agent/; default: /var/lib/edgekube",
    "server": "the server to join, as https://HOST:6443 (default: an agent searches the LAN for its token's cluster)",
    "token-file": "a file with the line that `edgekube token create` printed; it is copied",
}


def _parser(service: str) -> Parser:
    parser = Parser(prog="edgekube install", add_help=False)
    VERBS[service].add(parser)
    return parser


def _actions(service: str) -> Iterator[tuple[list[str], Flag, argparse.Action]]:
    """Yield each flag's keys (several if it has aliases), its shape and its declaration."""
    for action in _parser(service)._actions:  # noqa: SLF001 - argparse has no public list
        names = [
            name for name in action.option_strings if name.startswith("--") and name not in ONE_START_ONLY
        ]
        if names:
            negation = names.pop() if isinstance(action, argparse.BooleanOptionalAction) else ""
            repeated = isinstance(action, argparse._AppendAction)  # noqa: SLF001
            flag = Flag(name=names[0], switch=action.nargs == 0, negation=negation, repeated=repeated)
            yield [name[2:] for name in names], flag, action


def flag_table() -> FlagTable:
    """Return the keys of each service."""
    table = {service: {key: flag for keys, flag, _ in _actions(service) for key in keys} for service in VERBS}
    return table | {SANDBOX: {"data-dir": Flag(name="--data-dir")}}


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the flags of both services, so that they keep their text and only those appear that were given."""
    declared: set[str] = set()
    for service in (AGENT, SERVER):
        group = parser.add_argument_group(f"settings of the {service}")
        for keys, flag, action in _actions(service):
            if declared & set(keys):
                continue
            declared.update(keys)
            shape: dict[str, Any] = {
                "action": argparse.BooleanOptionalAction if flag.negation else "store_true"
            }
            if not flag.switch:
                metavar = (
                    action.metavar or "|".join(action.choices or ()) or keys[0].rpartition("-")[2].upper()
                )
                shape = {"action": "append" if flag.repeated else "store", "metavar": metavar}
                shape["type"] = lambda text, convert=action.type: _value(text, convert)
            names = (f"--{key}" for key in keys)
            group.add_argument(
                *names, dest=_PREFIX + keys[0], default=None, help=_HELP.get(keys[0], action.help), **shape
            )


def add_those_of_k3s(parser: argparse.ArgumentParser) -> None:
    """Declare hidden flags, which `check_keys` refuses with advice."""
    for key in OF_K3S:
        parser.add_argument(f"--{key}", dest=_PREFIX + key, nargs="?", const="", help=argparse.SUPPRESS)


def _value(text: str, convert: Any) -> str | int:
    """Return a flag's value for the file: numbers as numbers, paths absolute. Its service's parser judges it later."""
    with contextlib.suppress(ValueError, argparse.ArgumentTypeError):
        value = convert(text) if convert else text
        if isinstance(value, Path):
            return str(value.absolute())
        if isinstance(value, int) and str(value) == text:
            return value
    return text


def given(options: argparse.Namespace) -> dict[str, Any]:
    """Return the settings on a command line."""
    pairs = vars(options).items()
    return {
        name.removeprefix(_PREFIX): value
        for name, value in pairs
        if name.startswith(_PREFIX) and value is not None
    }


def checked_arguments(settings: Settings, *, has_token: bool) -> dict[str, list[str]]:
    """Return each service's arguments; raises UsageError or ProvisionError for what it would refuse at its start."""
    flags = flag_table()
    check_keys(settings, flags)
    found = {each: arguments(settings, each, flags=flags, has_token=has_token) for each in settings.services}
    for service in found.keys() & VERBS.keys():
        try:
            VERBS[service].options_of(_parser(service).parse(found[service]))
        except UsageError as error:
            raise UsageError(f"settings of the {service}: {error}") from error
    return found
