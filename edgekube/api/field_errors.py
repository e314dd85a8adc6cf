"""Collects field validation errors, like apimachinery's field.ErrorList."""

from collections.abc import Callable, Collection, Iterable, Sequence, Sized
from typing import Any

import msgspec

from edgekube.api.errors import Cause
from edgekube.lib.distinct import flat_key

IMMUTABLE = "field is immutable"
NOT_NEGATIVE = "must be greater than or equal to 0"
POSITIVE = "must be greater than 0"
RATCHETED = "Ratcheted"
"""The reason of a cause that is only a warning, because the update did not change the value."""
MAX_QUOTED_CHARACTERS = 512 * 1024
"""The maximum number of characters of quoted values in all messages together.

Without a limit, a long list could be quoted once for each of its invalid items.
"""
MAX_REPORTED_CHARACTERS = 1024 * 1024
"""The total size of the errors at which further errors are omitted."""
CAUSE_CHARACTERS = 100
ERRORS_OMITTED = Cause("FieldValueTooMany", "Too many errors: the remaining errors are omitted", "<nil>")
"""The last cause of a full list. It must always reject the object, because it can stand for any error."""


class FieldErrors:
    """Collects the validation errors of an object.

    Some methods record an error for a field path. Others take a JSON object `tree`, its field path `path` and
    a field name, and record an error only if that field is invalid.
    """

    def __init__(self) -> None:
        self.causes: list[Cause] = []
        self.ratcheted: FieldErrors | None = None
        """Collects the errors of unchanged values, which are only warnings. None skips those checks."""
        self._characters_left = MAX_QUOTED_CHARACTERS
        self._size = 0

    @property
    def is_full(self) -> bool:
        """Whether validation should stop, because each further error could repeat a long part of a schema."""
        return self._size > MAX_REPORTED_CHARACTERS

    def required(self, field: str, detail: str = "") -> None:
        """Record that a required field is missing."""
        self._add("FieldValueRequired", "Required value", field, detail)

    def invalid(self, field: str, value: Any, detail: str) -> None:
        """Record that a field has an invalid value. `detail` explains the violated rule."""
        self._add("FieldValueInvalid", f"Invalid value: {self._quote(value)}", field, detail)

    def mistyped(self, field: str, value: Any, detail: str) -> None:
        """Record that a field's value has the wrong type. `detail` names the expected type."""
        self._add("FieldValueTypeInvalid", f"Invalid value: {self._quote(value)}", field, detail)

    def unsupported(self, field: str, value: Any, supported: Iterable[str]) -> None:
        """Record that a field's value is not one of the `supported` values."""
        detail = "supported values: " + ", ".join(f'"{one}"' for one in supported)
        self._add("FieldValueNotSupported", f"Unsupported value: {self._quote(value)}", field, detail)

    def forbidden(self, field: str, detail: str) -> None:
        """Record that a field may not be set or changed."""
        self._add("FieldValueForbidden", "Forbidden", field, detail)

    def duplicate(self, field: str, value: Any) -> None:
        """Record that a value that must be unique is a duplicate."""
        self._add("FieldValueDuplicate", f"Duplicate value: {self._quote(value)}", field)

    def not_found(self, field: str, value: Any) -> None:
        """Record that a value refers to something that does not exist."""
        self._add("FieldValueNotFound", f"Not found: {self._quote(value)}", field)

    def too_long(self, field: str, limit: int) -> None:
        """Record that a value is longer than `limit` bytes."""
        self._add("FieldValueTooLong", "Too long", field, f"may not be more than {limit} bytes")

    def too_many(self, field: str, count: int, limit: int) -> None:
        """Record that a list has `count` items, which is more than `limit`."""
        self._add("FieldValueTooMany", f"Too many: {count}", field, f"must have at most {limit} items")

    def extend(self, causes: Iterable[Cause]) -> None:
        """Record errors that were collected separately."""
        for cause in causes:
            if self._has_room_for(len(cause.field) + len(cause.message)):
                self.causes.append(cause)

    def each(self, field: str, value: Any, details: Iterable[str]) -> None:
        """Record one invalid-value error for each message in `details`."""
        for detail in details:
            self.invalid(field, value, detail)

    def well_formed(
        self, tree: dict[str, Any], path: str, /, **rules: Callable[[Any], Iterable[str]]
    ) -> None:
        """Validate each named field that is set.

        Args:
            tree: The object that has the fields.
            path: The field path of `tree`.
            **rules: A function for each field name, which returns the error messages for a value.
        """
        for name, rule in rules.items():
            if value := tree.get(name):
                self.each(f"{path}.{name}", value, rule(value))

    def well_formed_if_present(
        self, tree: dict[str, Any], path: str, /, **rules: Callable[[Any], Iterable[str]]
    ) -> None:
        """Validate each named field like `well_formed`, but also if it is the empty string.

        Use this for fields that are pointers in Go, where "" is different from unset.
        """
        for name, rule in rules.items():
            if name in tree:
                self.each(join(path, name), tree[name], rule(tree[name]))

    def present_and_well_formed(
        self, tree: dict[str, Any], path: str, /, **rules: Callable[[Any], Iterable[str]]
    ) -> None:
        """Validate each named field like `well_formed`, and record an error if it is missing or empty."""
        for name, rule in rules.items():
            if self.check_present(tree, name, path):
                self.each(join(path, name), tree[name], rule(tree[name]))

    def unique(self, field: str, values: Sequence[Any]) -> None:
        """Record an error for each item of the list at `field` whose entry in `values` is a duplicate."""
        for index in sorted(repeated(values)):
            self.duplicate(f"{field}[{index}]", values[index])

    def not_repeated(self, field: str, value: Any, *, seen: set[Any]) -> None:
        """Record an error if `value` is among the values of the earlier items, and add it to them."""
        if value in seen:
            self.duplicate(field, value)
        seen.add(value)

    def at_most_items(self, field: str, items: Sized, *, limit: int) -> None:
        """Record an error if a list or a map has more than `limit` items."""
        if len(items) > limit:
            self.too_many(field, len(items), limit)

    def at_most_bytes(self, tree: dict[str, Any], path: str, /, **limits: int) -> None:
        """Record an error for each named string field that is longer than its limit."""
        for name, limit in limits.items():
            if len(tree.get(name, "").encode()) > limit:
                self.too_long(join(path, name), limit)

    def one_of_if_present(self, tree: dict[str, Any], path: str, /, **supported: Collection[str]) -> None:
        """Record an error for each named field that is present, even as "", with an unsupported value."""
        for name, values in supported.items():
            if name in tree and tree[name] not in values:
                self.unsupported(join(path, name), tree[name], values)

    def at_least(self, tree: dict[str, Any], name: str, path: str, *, least: int = 0) -> None:
        """Record an error if a numeric field is set and below a minimum.

        Args:
            tree: The object that has the field.
            name: The name of the field.
            path: The field path of `tree`.
            least: The minimum, which must be 0 or 1.
        """
        value = tree.get(name)
        if value is not None and value < least:
            self.invalid(f"{path}.{name}".removeprefix("."), value, POSITIVE if least else NOT_NEGATIVE)

    def one_of(self, tree: dict[str, Any], name: str, path: str, *, supported: Iterable[str]) -> None:
        """Record an error if a field is missing or has an unsupported value.

        Args:
            tree: The object that has the field.
            name: The name of the field.
            path: The field path of `tree`.
            supported: The allowed values.
        """
        value = tree.get(name)
        if not value:
            self.required(f"{path}.{name}")
        elif value not in supported:
            self.unsupported(f"{path}.{name}", value, supported)

    def check_present(self, tree: dict[str, Any], name: str, path: str) -> bool:
        """Record an error if a field is missing or empty, and return whether it is set.

        Args:
            tree: The object that has the field.
            name: The name of the field.
            path: The field path of `tree`.
        """
        if tree.get(name):
            return True
        self.required(join(path, name))
        return False

    def unchanged(self, tree: dict[str, Any], old: dict[str, Any], name: str, path: str) -> None:
        """Record an error if an immutable field has changed.

        Args:
            tree: The new object that has the field.
            old: The same object before the update.
            name: The name of the field.
            path: The field path of `tree`.
        """
        if tree.get(name) != old.get(name):
            self.invalid(f"{path}.{name}".removeprefix("."), tree.get(name), IMMUTABLE)

    def _quote(self, value: Any) -> str:
        if self._characters_left <= 0 or self.is_full:
            return "(value omitted)"
        text = format_value(value)
        self._characters_left -= len(text)
        return text

    def _add(self, reason: str, message: str, field: str, detail: str = "") -> None:
        if self._has_room_for(len(field) + len(detail)):
            self.causes.append(Cause(reason, f"{message}: {detail}" if detail else message, field))

    def _has_room_for(self, characters: int) -> bool:
        """Count an error, and return whether to keep it. Record `ERRORS_OMITTED` if it is not kept."""
        if not self.is_full:
            self._size += CAUSE_CHARACTERS + characters
            return True
        if self.causes[-1] != ERRORS_OMITTED:
            self.causes.append(ERRORS_OMITTED)
        return False


def new_causes(causes: Iterable[Cause], old_causes: Iterable[Cause]) -> list[Cause]:
    """Return the errors of an updated object that the stored object does not already have."""
    known = set(old_causes) - {ERRORS_OMITTED}
    return [cause for cause in causes if cause not in known]


def format_value(value: Any) -> str:
    """Format a value as JSON for an error message."""
    return msgspec.json.encode(value).decode()


def repeated(items: Iterable[Any]) -> frozenset[int]:
    """Return the indexes of the items that equal an earlier item, in linear time."""
    seen: set[bytes] = set()
    duplicates = set()
    for index, item in enumerate(items):
        key = flat_key(item)
        if key in seen:
            duplicates.add(index)
        seen.add(key)
    return frozenset(duplicates)


def join(path: str, name: str) -> str:
    """Append a field name to a dotted path, which may be empty."""
    return f"{path}.{name}" if path else name
