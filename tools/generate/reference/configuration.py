"""Generate the tables of the configuration reference from the declarations in `edgekube.config.settings`."""

import re

from edgekube.cli.help_page import sentence
from edgekube.config.settings.table import SWITCH, Setting
from edgekube.install import fixed_settings
from edgekube.install.service_settings import K3S_SETTING_HINTS, TABLES
from edgekube.install.settings import AGENT, DATA_DIR, SERVER
from tools.generate.reference.pages import code, table


def _with_code(text: str) -> str:
    """Put the flags and commands of a plain text into backticks."""
    pattern = r"(`[^`]*`)|(sudo edgekube \w+ )?--[a-z][a-z-]*( \d+)?"
    return re.sub(pattern, lambda match: match[1] or code(match[0]), text)


def _default(text: str) -> str:
    """Format a default as code if it is a literal value, and not a description."""
    is_literal = text != "none" and re.fullmatch(r"[^\s`]+", text)
    return code(text) if is_literal else _with_code(text)


def _row(setting: Setting, service: str) -> tuple[str, ...]:
    default = setting.default_in_file or TABLES[service].default_of(setting)
    text = _with_code(sentence(setting.help, setting.choices))
    if setting.key == "data-dir":
        # The flag names the directory of one service, but the setting names the parent of both.
        default = str(DATA_DIR)
        text = "The directory that contains `server/` and `agent/`."
    if setting.key.startswith("shutdown-"):
        text += " See [Shutdown](services.md#shutdown)."
    value = "Switch" if setting.syntax is SWITCH else code(setting.syntax.placeholder)
    if setting.is_repeatable:
        value = f"List of {value}"
    return code(setting.key, *setting.aliases), value, _default(default), text


def _settings(service: str) -> str:
    """Return a heading and a table for each group of a service's settings."""
    parts = []
    for title, settings in TABLES[service].groups.items():
        rows = [_row(each, service) for each in settings if each.help and not each.is_flag_only]
        parts += [f"### {service.title()}: {title}", table(("Key", "Value", "Default", "Description"), rows)]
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
