"""Collected validation errors of fields (apimachinery's field.ErrorList)."""

from collections.abc import Callable, Iterable
from typing import Any

import msgspec

from edgekube.api.errors import Cause

IMMUTABLE = "field is immutable"
NOT_NEGATIVE = "must be greater than or equal to 0"
POSITIVE = "must be greater than 0"
RATCHETED = "Ratcheted"
"""Reason of a cause that is only a warning, since the update leaves the value as it was."""
SHOWN_CHARACTERS = 512 * 1024
"""Characters of values in all messages together; a long list may be wrong at each of its items, and named each time."""


class FieldErrors:
    """The validation errors so far. Every method names the field first."""

    def __init__(self) -> None:
        self.causes: list[Cause] = []
        self.spared: FieldErrors | None = None
        """Takes the errors of unchanged values, if anybody wants them."""
        self._left = SHOWN_CHARACTERS

    def required(self, field: str, detail: str = "") -> None:
        """A value has to be given."""
        self._add("FieldValueRequired", "Required value", field, detail)

    def invalid(self, field: str, value: Any, detail: str) -> None:
        """A value breaks a rule."""
        self._add("FieldValueInvalid", f"Invalid value: {self._shown(value)}", field, detail)

    def mistyped(self, field: str, value: Any, detail: str) -> None:
        """The value's type is not that of the schema."""
        self._add("FieldValueTypeInvalid", f"Invalid value: {self._shown(value)}", field, detail)

    def unsupported(self, field: str, value: Any, supported: Iterable[str]) -> None:
        """The value is not one of the supported ones."""
        detail = "supported values: " + ", ".join(f'"{one}"' for one in supported)
        self._add("FieldValueNotSupported", f"Unsupported value: {self._shown(value)}", field, detail)

    def forbidden(self, field: str, detail: str) -> None:
        """A value may not be given, or not be changed."""
        self._add("FieldValueForbidden", "Forbidden", field, detail)

    def duplicate(self, field: str, value: Any) -> None:
        """A value that has to be unique is not."""
        self._add("FieldValueDuplicate", f"Duplicate value: {self._shown(value)}", field)

    def not_found(self, field: str, value: Any) -> None:
        """A value names something that is not there."""
        self._add("FieldValueNotFound", f"Not found: {self._shown(value)}", field)

    def too_long(self, field: str, limit: int) -> None:
        """A value has more than `limit` bytes."""
        self._add("FieldValueTooLong", "Too long", field, f"may not be more than {limit} bytes")

    def too_many(self, field: str, count: int, limit: int) -> None:
        """A list has more than `limit` items."""
        self._add("FieldValueTooMany", f"Too many: {count}", field, f"must have at most {limit} items")

    def each(self, field: str, value: Any, details: Iterable[str]) -> None:
        """Note a value as invalid once for each detail."""
        for detail in details:
            self.invalid(field, value, detail)

    def well_formed(
        self, tree: dict[str, Any], path: str, /, **rules: Callable[[str], Iterable[str]]
    ) -> None:
        """Check each named field that is set by its rule."""
        for name, rule in rules.items():
            if value := tree.get(name):
                self.each(f"{path}.{name}", value, rule(value))

    def at_least(self, tree: dict[str, Any], name: str, path: str, *, least: int = 0) -> None:
        """Note a number that is below `least` (0 or 1)."""
        value = tree.get(name)
        if value is not None and value < least:
            self.invalid(f"{path}.{name}".removeprefix("."), value, POSITIVE if least else NOT_NEGATIVE)

    def one_of(self, tree: dict[str, Any], name: str, path: str, *, supported: Iterable[str]) -> None:
        """Note a value that is missing or none of those that exist."""
        value = tree.get(name)
        if not value:
            self.required(f"{path}.{name}")
        elif value not in supported:
            self.unsupported(f"{path}.{name}", value, supported)

    def given(self, tree: dict[str, Any], name: str, path: str) -> bool:
        """Note a value that is missing or empty; return whether it is there."""
        if tree.get(name):
            return True
        self.required(join(path, name))
        return False

    def unchanged(self, tree: dict[str, Any], old: dict[str, Any], name: str, path: str) -> None:
        """Note a value that differs from the old one."""
        if tree.get(name) != old.get(name):
            self.invalid(f"{path}.{name}".removeprefix("."), tree.get(name), IMMUTABLE)

    def _shown(self, value: Any) -> str:
        if self._left <= 0:
            return "(not repeated)"
        text = shown(value)
        self._left -= len(text)
        return text

    def _add(self, reason: str, message: str, field: str, detail: str = "") -> None:
        self.causes.append(Cause(reason, f"{message}: {detail}" if detail else message, field))


def shown(value: Any) -> str:
    """Return a value as error messages show it: JSON."""
    return msgspec.json.encode(value).decode()


def repeated(items: Iterable[Any]) -> frozenset[int]:
    """Return the positions of items that equal an earlier one; the work grows with their number, not its square."""
    seen: set[bytes] = set()
    found = set()
    for index, item in enumerate(items):
        key = msgspec.json.encode(item, order="sorted")
        if key in seen:
            found.add(index)
        seen.add(key)
    return frozenset(found)


def join(path: str, name: str) -> str:
    """Return the path of a field."""
    return f"{path}.{name}" if path else name
