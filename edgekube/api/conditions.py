"""Look up entries in the `status.conditions` of typed objects."""

from collections.abc import Iterable
from typing import Protocol, TypeVar


class Condition(Protocol):
    """The fields that the conditions of all kinds have in common."""

    @property
    def type(self) -> str:
        """The name of the condition, such as "Ready"."""
        ...

    @property
    def status(self) -> str:
        """One of "True", "False" and "Unknown"."""
        ...


C = TypeVar("C", bound=Condition)


def find_condition(conditions: Iterable[C], condition_type: str) -> C | None:
    """Return the first condition of a type, or None if there is none."""
    return next((each for each in conditions if each.type == condition_type), None)


def has_condition(conditions: Iterable[Condition], condition_type: str, *, status: str = "True") -> bool:
    """Return whether a condition of a type exists and has the given status."""
    return any(each.type == condition_type and each.status == status for each in conditions)
