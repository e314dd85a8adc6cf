"""Look up and set entries in the `status.conditions` of an object."""

from collections.abc import Iterable, Mapping
from typing import Any, Protocol, TypeVar

from edgekube.lib.json_types import JsonObject


class Condition(Protocol):
    """The fields that the conditions of all kinds have in common."""

    @property
    def type(self) -> str:
        """The name of the condition, such as "Ready"."""
        ...

    @property
    def status(self) -> str:
        """The status of the condition, which is "True", "False" or "Unknown"."""
        ...


C = TypeVar("C", bound=Condition)


def find_condition(conditions: Iterable[C], condition_type: str) -> C | None:
    """Return the first condition of a type, or None if there is none."""
    return next((each for each in conditions if each.type == condition_type), None)


def has_condition(conditions: Iterable[Condition], condition_type: str, *, status: str = "True") -> bool:
    """Return whether a condition of a type exists and has the given status.

    Args:
        conditions: The `status.conditions` of an object.
        condition_type: The type to find, such as "Ready".
        status: "True", "False" or "Unknown".
    """
    return any(each.type == condition_type and each.status == status for each in conditions)


def is_condition_true(obj: Mapping[str, Any], condition_type: str) -> bool:
    """Return whether an object in its JSON form has a condition of a type with the status "True"."""
    conditions = (obj.get("status") or {}).get("conditions") or ()
    return any(each.get("type") == condition_type and each.get("status") == "True" for each in conditions)


def conditions_with(status: JsonObject | None, condition: JsonObject, *, now: str) -> list[JsonObject]:
    """Return the conditions of a status in its JSON form, with `condition` replacing the one of its type.

    The new condition comes last. Its lastTransitionTime becomes `now` only if its status changes.
    """
    conditions = (status or {}).get("conditions") or ()
    old: JsonObject = next((each for each in conditions if each.get("type") == condition["type"]), {})
    since = old.get("lastTransitionTime", now) if old.get("status") == condition["status"] else now
    others = [each for each in conditions if each.get("type") != condition["type"]]
    return [*others, {"lastTransitionTime": since, **condition}]
