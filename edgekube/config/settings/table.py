"""Define how a setting is declared, how its value is parsed, and how it reaches a service's options."""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

from edgekube.config import values
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.duration import format_short_duration, parse_option_duration


class InvalidSettings(EdgekubeError):
    """A service cannot start with its settings, for example because two of them contradict each other."""


class Syntax(NamedTuple):
    """The placeholder of a value in the help, a parser that raises ValueError, and the parser's inverse."""

    placeholder: str
    parse: Callable[[str], Any] = str
    format: Callable[[Any], str] = str


def number(low: int, high: int = 2**31 - 1, *, placeholder: str = "NUMBER") -> Syntax:
    """Return the syntax of a whole number from `low` to `high`."""

    def parse(text: str) -> int:
        if not (re.fullmatch(r"-?[0-9]+", text) and low <= int(text) <= high):
            raise ValueError(f"{text!r} is not a whole number of at least {low} and at most {high}")
        return int(text)

    return Syntax(placeholder, parse)


def matching(placeholder: str, pattern: str, *, example: str) -> Syntax:
    """Return the syntax of a text that matches a regular expression."""

    def parse(text: str) -> str:
        if not re.fullmatch(pattern, text):
            raise ValueError(f"{text!r} is not valid. Use a value such as {example}")
        return text

    return Syntax(placeholder, parse)


SWITCH = Syntax("")
ADDRESS = Syntax("ADDRESS", values.host)
IP_ADDRESS = Syntax("ADDRESS", lambda text: text and values.ip_address_text(text))
DIR = Syntax("DIR", Path)
FILE = Syntax("FILE", Path)
PORT = Syntax("PORT", values.port_number)
PORT_OR_ZERO = Syntax("PORT", lambda text: 0 if text == "0" else values.port_number(text))
DURATION = Syntax("DURATION", parse_option_duration, format_short_duration)


@dataclass(frozen=True, slots=True)
class Setting:
    """A key of the settings file, and the flag `--KEY`."""

    key: str
    syntax: Syntax
    _: KW_ONLY
    help: str = ""
    """A setting without help is hidden, because only edgekube itself passes it."""
    field: str | None = ""
    """The dotted path of the value in the options, if it differs from the key. None means that it has none.

    A switch whose key starts with `no-` stores the opposite value.
    """
    default: str = ""
    """The default in words, if the default of the field does not explain it."""
    default_in_file: str = ""
    """Replaces a default that refers to `--data-dir`, which is a subdirectory of the key `data-dir`."""
    aliases: tuple[str, ...] = ()
    short_flag: str = ""
    choices: tuple[str, ...] = ()
    is_repeatable: bool = False
    is_negatable: bool = False
    """Whether a switch also has the flag `--no-KEY`, with which it overrides a profile."""
    is_flag_only: bool = False
    """Whether the settings file rejects the key, because repeating it at every start would do harm."""

    @property
    def flags(self) -> list[str]:
        """The flag and its aliases."""
        return [f"--{key}" for key in (self.key, *self.aliases)]

    @property
    def path(self) -> list[str]:
        """The names that lead from the service's options to the value."""
        return (self.field or self.key.removeprefix("no-").replace("-", "_")).split(".")

    def arguments(self, value: object) -> list[str]:
        """Convert a value from the settings file to flags. Raise ValueError if it has the wrong type."""
        if self.syntax is not SWITCH:
            return [f"--{self.key}={text}" for text in self._texts(value)]
        if self.parse(value):
            return [f"--{self.key}"]
        return [f"--no-{self.key}"] if self.is_negatable else []

    def parse(self, value: object) -> Any:
        """Parse a value from the settings file, or raise ValueError. A repeatable setting returns a list."""
        if self.syntax is SWITCH:
            if not isinstance(value, bool):
                raise ValueError("must be true or false")
            return value
        parsed = [self.syntax.parse(text) for text in self._texts(value)]
        for each in parsed:
            if self.choices and each not in self.choices:
                choices = ", ".join(map(repr, self.choices))
                raise ValueError(f"invalid choice: {each!r} (choose from {choices})")
        return parsed if self.is_repeatable else parsed[0]

    def _texts(self, value: object) -> list[str]:
        items = value if isinstance(value, list) else [value]
        if not all(type(each) in {str, int, float} for each in items):
            raise ValueError("must be a string, a number, or a list of those")
        texts = list(map(str, items))
        return texts if self.is_repeatable else [",".join(texts)]


class Table:
    """The default options of a service, and its settings under the titles of their help sections."""

    def __init__(self, defaults: object, groups: Mapping[str, Sequence[Setting]]) -> None:
        self._defaults = defaults
        self.groups = groups

    def __iter__(self) -> Iterator[Setting]:
        return (setting for group in self.groups.values() for setting in group)

    def by_key(self) -> dict[str, Setting]:
        """Return the settings that the settings file accepts, under their keys and their aliases."""
        return {key: each for each in self if not each.is_flag_only for key in (each.key, *each.aliases)}

    def default_of(self, setting: Setting) -> str:
        """Describe the default of a setting for the help."""
        if setting.default or setting.syntax is SWITCH:
            return setting.default or "false"
        value = self._defaults
        for name in setting.path:
            value = value.get(name) if isinstance(value, Mapping) else getattr(value, name)
        return "none" if value in (None, "", (), {}) else f"`{setting.syntax.format(value)}`"

    def apply(self, parsed: Mapping[str, Any]) -> Any:
        """Return the default options with the changes in `parsed`, which maps keys to parsed values."""
        options = self._defaults
        for setting in self:
            given = [parsed[key] for key in (*setting.aliases, setting.key) if key in parsed]
            if setting.is_repeatable:
                given = [item for items in given for item in items]
            if given and setting.field is not None:
                value = _merged(given) if setting.is_repeatable else given[-1]
                options = _replaced(
                    options, setting.path, value=not value if setting.key.startswith("no-") else value
                )
        return options


def _merged(items: Sequence[Any]) -> object:
    """Combine the values of a repeated flag into one dictionary or one flat tuple."""
    if isinstance(items[0], dict):
        return {key: value for item in items for key, value in item.items()}
    return tuple(each for item in items for each in (item if isinstance(item, tuple) else (item,)))


def _replaced(options: Any, path: Sequence[str], *, value: object) -> object:
    """Return a copy of nested dataclasses with a new value at `path`. The last level may be a mapping."""
    name, *rest = path
    if rest:
        value = _replaced(getattr(options, name), rest, value=value)
    return {**options, name: value} if isinstance(options, Mapping) else replace(options, **{name: value})
