"""Derive the keys of the settings file from the flags of `server` and `agent`.

A flag that is added to either command automatically becomes a setting and a flag of `edgekube install`.
"""

import argparse
import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from edgekube.cli.help_page import entry_of
from edgekube.cli.machine import agent, server
from edgekube.cli.machine.host import NETWORK_HELP
from edgekube.cli.parsing import BriefTitle, Parser, UsageError
from edgekube.install import fixed_settings
from edgekube.install.settings import (
    AGENT,
    K3S_SETTING_HINTS,
    SANDBOX,
    SERVER,
    Flag,
    FlagTable,
    Settings,
    arguments,
    check_keys,
)

SERVICE_MODULES = {SERVER: server, AGENT: agent}
ONE_START_ONLY = frozenset({"--listen-fd", "--cluster-reset"})
"""Flags that cannot be settings, because repeating them at every start would do harm."""
COMMON_SETTINGS = (
    "server",
    "token-file",
    "insecure-join",
    "node-name",
    "cluster-init",
    "data-dir",
    "profile",
    "network",
    "verbose",
)
"""The settings that `edgekube install --help` describes. It only names the others."""
_PREFIX = "setting:"
_HELP = {
    "pod-manifest-path": "the directory with static pod manifests (default: `DATA_DIR/agent/manifests`)",
    "audit-log-path": (
        "the file to write the audit log to (default: none, or `DATA_DIR/server/logs/audit.log` with the "
        "hardened profile)"
    ),
    "data-dir": (
        "the directory that contains server/ and agent/. It cannot be changed later (default: "
        "/var/lib/edgekube)"
    ),
    "network": f"{NETWORK_HELP} (default: `auto` on a server, and the server's setting on an agent)",
    "server": (
        "the server to join, as https://HOST:6443. With the role `server` or `both`, this machine becomes "
        "another server of that cluster (default: an agent searches the LAN for the cluster that issued its "
        "join token, and a server joins no other server)"
    ),
    "token-file": (
        "a file with the join token, as printed by `edgekube token create`. A joining server needs a token "
        "that was created with `--role server`. The token is copied "
        "during installation (default: the stored token)"
    ),
}


def _parser(service: str) -> Parser:
    parser = Parser(prog="edgekube install", add_help=False)
    SERVICE_MODULES[service].add(parser)
    return parser


def _actions(service: str) -> Iterator[tuple[list[str], Flag, argparse.Action]]:
    """Yield a tuple for each command-line flag of `service`.

    The tuple holds the flag's keys in the settings file (including aliases), its `Flag` description and its
    argparse action.
    """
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
    """Return a table that maps each service's settings file keys to its command-line flags."""
    table = {
        service: {key: flag for keys, flag, _ in _actions(service) for key in keys}
        for service in SERVICE_MODULES
    }
    return table | {SANDBOX: {"data-dir": Flag(name="--data-dir")}}


def add(parser: argparse.ArgumentParser) -> None:
    """Add the flags of the server and the agent to the parser of `edgekube install`.

    The values stay as the user wrote them, and omitted flags are None.
    """
    declared: set[str] = set()
    common = parser.add_argument_group("Common settings")
    for service in (AGENT, SERVER):
        groups: dict[str, Any] = {}
        for source in _parser(service)._action_groups:  # noqa: SLF001 - argparse has no public list
            copy = parser.add_argument_group(BriefTitle(f"{source.title} ({service})"))
            groups |= {each.option_strings[-1]: copy for each in source._group_actions}  # noqa: SLF001
        for keys, flag, action in _actions(service):
            if declared & set(keys):
                continue
            declared.update(keys)
            entry = entry_of(action)
            note = " It cannot be changed later." if keys[0] in fixed_settings.KEYS else ""
            text = f"{entry.text}{note} (default: {entry.default})".replace("%", "%%")
            if action.help == argparse.SUPPRESS:
                text = argparse.SUPPRESS
            group = common if keys[0] in COMMON_SETTINGS else groups[action.option_strings[-1]]
            shape: dict[str, Any] = {
                "action": argparse.BooleanOptionalAction if flag.negation else "store_true"
            }
            if not flag.switch:
                shape = {"action": "append" if flag.repeated else "store", "metavar": entry.value}
                shape["type"] = lambda text, convert=action.type: _value(text, convert)
            names = (f"--{key}" for key in keys)
            group.add_argument(
                *names, dest=_PREFIX + keys[0], default=None, help=_HELP.get(keys[0], text), **shape
            )


def add_k3s_flags(parser: argparse.ArgumentParser) -> None:
    """Add hidden options for the k3s flags that edgekube does not support.

    The validation of the settings can then reject each of these flags with a specific hint.
    """
    for key in K3S_SETTING_HINTS:
        parser.add_argument(f"--{key}", dest=_PREFIX + key, nargs="?", const="", help=argparse.SUPPRESS)


def _value(text: str, convert: Any) -> str | int:
    """Convert a flag's value for the settings file, keeping integers and making paths absolute.

    The argument parser of `edgekube server` or `edgekube agent` validates the value later.
    """
    with contextlib.suppress(ValueError, argparse.ArgumentTypeError):
        value = convert(text) if convert else text
        if isinstance(value, Path):
            return str(value.absolute())
        if isinstance(value, int) and str(value) == text:
            return value
    return text


def settings_from_flags(options: argparse.Namespace) -> dict[str, Any]:
    """Return the settings that were passed as flags on the command line."""
    pairs = vars(options).items()
    return {
        name.removeprefix(_PREFIX): value
        for name, value in pairs
        if name.startswith(_PREFIX) and value is not None
    }


def checked_arguments(settings: Settings, *, has_token: bool) -> dict[str, list[str]]:
    """Return the command-line arguments of each service, after validating them.

    Raises:
        UsageError: A service would reject its arguments at startup.
        ProvisionError: The settings contain an invalid key.
    """
    flags = flag_table()
    check_keys(settings, flags)
    found = {each: arguments(settings, each, flags=flags, has_token=has_token) for each in settings.services}
    for service in found.keys() & SERVICE_MODULES.keys():
        try:
            SERVICE_MODULES[service].options_of(_parser(service).parse(found[service]))
        except UsageError as error:
            raise UsageError(
                f"invalid settings of the {service}: {error}", problem_reason="InvalidSettings"
            ) from error
    return found
