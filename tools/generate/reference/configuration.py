"""Generate the tables of settings from the flags of `edgekube server` and `edgekube agent`."""

import re

from edgekube.cli.commands import BY_NAME, build_parser
from edgekube.cli.help_page import Entry, page_of
from edgekube.cli.machine.service_flags import flag_table
from edgekube.install import fixed_settings
from edgekube.install.settings import AGENT, DATA_DIR, K3S_SETTING_HINTS, SERVER
from tools.generate.reference.pages import code, table
from tools.generate.reference.source import IncompleteReference

INTERNAL = frozenset({"await-token-file", "external-port"})
"""The hidden flags, which only edgekube itself passes to its services."""


def _with_code(text: str) -> str:
    """Put the flags and commands of a plain text into backticks."""
    pattern = r"(`[^`]*`)|(sudo edgekube \w+ )?--[a-z][a-z-]*( \d+)?"
    return re.sub(pattern, lambda match: match[1] or code(match[0]), text)


def _default(text: str) -> str:
    """Format a default as code if it is a literal value, and not a description."""
    is_literal = text != "none" and re.fullmatch(r"[^\s`]+", text)
    return code(text) if is_literal else _with_code(text)


def _row(keys: list[str], entry: Entry, service: str) -> tuple[str, ...]:
    if not entry.text:
        raise IncompleteReference(f"The flag --{keys[0]} has no help text.")
    if keys == ["data-dir"]:
        # The flag names the directory of one service, but the setting names the parent of both.
        entry = entry._replace(
            default=str(DATA_DIR), text="The directory that contains `server/` and `agent/`."
        )
    value = code(entry.value) if entry.value else "Switch"
    if entry.is_repeatable:
        value = f"List of {value}"
    # The flag `--data-dir` is the service's subdirectory of the setting `data-dir`.
    default = re.sub(
        r"`?([\w./]+)`? in `?--data-dir`?",
        rf"`DATA_DIR/{service}/\1`",
        entry.default.replace("store in `--data-dir`", f"store in `DATA_DIR/{service}`"),
    )
    text = _with_code(entry.text)
    if keys[0].startswith("shutdown-"):
        text += " See [Shutdown](services.md#shutdown)."
    return code(*keys), value, _default(default), text


def _settings(service: str) -> str:
    """Return a heading and a table for each group of a service's settings."""
    settings = flag_table()[service]
    parts = []
    listed = set()
    for section in page_of(build_parser(BY_NAME[service])).sections:
        rows = [
            _row(keys, entry, service)
            for entry in section.entries
            if (keys := [name[2:] for name in entry.names if name[2:] in settings])
        ]
        listed |= {name[2:] for entry in section.entries for name in entry.names}
        if rows:
            parts += [
                f"### {service.title()}: {section.title}",
                table(("Key", "Value", "Default", "Description"), rows),
            ]
    if missing := settings.keys() - listed - INTERNAL:
        raise IncompleteReference(
            f"These settings of the {service} have no help text: {', '.join(sorted(missing))}"
        )
    return "\n\n".join(parts)


def blocks() -> dict[str, str]:
    """Return the settings of each service, the fixed settings, and the keys of k3s."""
    hints = (
        (code(key), _with_code(f"{hint[0].upper()}{hint[1:]}.")) for key, hint in K3S_SETTING_HINTS.items()
    )
    return {
        "server": _settings(SERVER),
        "agent": _settings(AGENT),
        "fixed": "\n".join(f"- {code(key)}" for key in fixed_settings.KEYS),
        "k3s": table(("Key", "What to do instead"), hints),
    }
