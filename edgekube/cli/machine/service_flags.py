"""Read settings from the flags of `edgekube install`, or from the arguments of `edgekube config set`."""

import argparse
import contextlib
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from edgekube.cli.help_page import sentence
from edgekube.cli.machine.host import add_setting
from edgekube.cli.parsing import ArgumentGroup, BriefTitle, UsageError
from edgekube.config.settings.shared import NETWORK
from edgekube.config.settings.table import SWITCH, Setting, Table
from edgekube.install import fixed_settings
from edgekube.install.service_settings import K3S_SETTING_HINTS, TABLES, setting_of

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
    "data-dir": (
        "the directory that contains server/ and agent/. It cannot be changed later (default: "
        "/var/lib/edgekube)"
    ),
    "network": f"{NETWORK.help} (default: `auto` on a server, and the server's setting on an agent)",
    "server": (
        "the server to join, as https://HOST:6443. With the role `server` or `both`, this machine becomes "
        "another server of that cluster (default: an agent searches the LAN for the cluster that issued its "
        "join token, and a server joins no other server)"
    ),
    "token-file": (
        "a file with the join token, as printed by `edgekube token add`. A joining server needs a token "
        "that was created with `--role server`. The token is copied "
        "during installation (default: the stored token)"
    ),
}
"""The help of the keys that have a different meaning or default in each service."""


def add(parser: argparse.ArgumentParser) -> None:
    """Add the flags of the server and the agent to the parser of `edgekube install`.

    The values stay as the user wrote them, and omitted flags are None.
    """
    declared: set[str] = set()
    common = parser.add_argument_group("Common settings")
    for service, table in TABLES.items():
        for title, settings in table.groups.items():
            group = parser.add_argument_group(BriefTitle(f"{title} ({service})"))
            for setting in settings:
                if not setting.is_flag_only and setting.key not in declared:
                    declared.add(setting.key)
                    _add_flag(common if setting.key in COMMON_SETTINGS else group, setting, table=table)
    # With these hidden options, the validation can reject each unsupported k3s flag with a specific hint.
    for key in K3S_SETTING_HINTS:
        parser.add_argument(f"--{key}", dest=_PREFIX + key, nargs="?", const="", help=argparse.SUPPRESS)


def _add_flag(group: ArgumentGroup, setting: Setting, *, table: Table) -> None:
    overrides: dict[str, Any] = {"dest": _PREFIX + setting.key}
    if setting.key in _HELP:
        overrides["help"] = _HELP[setting.key]
    if setting.syntax is not SWITCH:
        overrides["type"] = partial(_value, setting)
    note = " It cannot be changed later." if setting.key in fixed_settings.KEYS else ""
    unchecked = replace(
        setting, help=sentence(setting.help, setting.choices) + note, choices=(), short_flag=""
    )
    add_setting(
        group, unchecked, default_text=setting.default_in_file or table.default_of(setting), **overrides
    )


def _value(setting: Setting, text: str) -> str | int:
    """Convert a flag's value for the settings file, keeping integers and making paths absolute.

    The value is validated later, together with the rest of the file.
    """
    if setting.syntax is SWITCH:
        return {"true": True, "false": False}.get(text.lower(), text)
    with contextlib.suppress(ValueError):
        value = setting.syntax.parse(text)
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


def settings_from_pairs(words: Sequence[str]) -> dict[str, Any]:
    """Return the settings in the arguments `KEY=VALUE...` or `KEY VALUE`. An empty path yields None."""
    if len(words) == 2 and "=" not in words[0]:
        words = ["=".join(words)]
    found: dict[str, Any] = {}
    for word in words:
        key, separator, text = word.partition("=")
        setting = setting_of(key)
        if not separator:
            raise UsageError(f"{key} needs a value, as in {key}={setting.syntax.placeholder or 'true'}")
        if setting.is_repeatable:
            found.setdefault(setting.key, []).append(_value(setting, text))
        else:
            is_path = setting.syntax.placeholder in {"FILE", "DIR"}
            found[setting.key] = None if is_path and not text else _value(setting, text)
    return found
