"""Provide shared code for the commands that run edgekube on this machine.

It checks for root privileges, sets up logging and turns settings into flags.
"""

import argparse
import gc
import logging
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from edgekube.cli.hints import repeat_with_sudo
from edgekube.cli.parsing import ArgumentGroup, UsageError, argument_type
from edgekube.config.options import FAMILIES
from edgekube.config.settings.shared import NETWORK
from edgekube.config.settings.table import SWITCH, Setting, Table


def add_setting(parser: ArgumentGroup, setting: Setting, *, default_text: str, **overrides: Any) -> None:
    """Add the flag of a setting, which is None if it is omitted. `overrides` are passed to argparse."""
    keywords: dict[str, Any] = {"default": None, "help": argparse.SUPPRESS}
    if setting.help:
        keywords["help"] = f"{setting.help} (default: {default_text})".replace("%", "%%")
    if setting.syntax is SWITCH:
        keywords["action"] = argparse.BooleanOptionalAction if setting.is_negatable else "store_true"
    else:
        keywords |= {
            "action": "append" if setting.is_repeatable else "store",
            "type": argument_type(setting.syntax.parse),
            "metavar": setting.syntax.placeholder,
            "choices": setting.choices or None,
        }
    parser.add_argument(*filter(None, (setting.short_flag, *setting.flags)), **keywords | overrides)


def add_settings(parser: argparse.ArgumentParser, table: Table) -> None:
    """Add the flags of all settings of a service."""
    for title, settings in table.groups.items():
        group = parser.add_argument_group(title)
        for setting in settings:
            add_setting(group, setting, default_text=table.default_of(setting))


def given_settings(options: argparse.Namespace, table: Table) -> dict[str, Any]:
    """Return the parsed values of the settings that appear on the command line, by key."""
    found = {setting.key: getattr(options, setting.key.replace("-", "_")) for setting in table}
    return {key: value for key, value in found.items() if value is not None}


def add_network(parser: ArgumentGroup) -> None:
    """Add the flags that configure the cluster's pod network. Each is None if it is omitted."""
    parser.add_argument(
        "--ip-families",
        dest="families",
        choices=FAMILIES,
        metavar="FAMILIES",
        help=(
            "the IP families of pod and Service addresses, with the primary one first (default: "
            f"{FAMILIES[0]})"
        ),
    )
    add_setting(parser, NETWORK, default_text="`auto`")


def need_root(*words: str) -> None:
    """Raise UsageError with the matching sudo command if this process does not run as root."""
    if os.geteuid() != 0:
        raise UsageError(f"{' '.join(words)} needs root: {repeat_with_sudo()}", problem_reason="NotRoot")


def start_logging(*, verbose: bool) -> None:
    """Send the log to standard error."""
    level = logging.DEBUG if verbose else logging.INFO
    logging.basicConfig(
        stream=sys.stderr, level=level, format="%(asctime)s %(levelname).1s %(name)s: %(message)s"
    )


@contextmanager
def permanent_imports() -> Iterator[None]:
    """Exclude the modules that a service imports from garbage collection, because they are never freed.

    Scanning them would take a fifth of the start time, and would later stall the event loop.
    """
    gc.disable()
    try:
        yield
        gc.collect()
        gc.freeze()
    finally:
        gc.enable()
