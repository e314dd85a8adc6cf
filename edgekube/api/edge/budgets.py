"""Budgets of a board, as annotations of its Node. Days and hours are those of the board's time zone."""

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from edgekube.api import quantity

DATA_BUDGET = "edgekube.io/data-budget"
FLASH_BUDGET = "edgekube.io/flash-budget"
METERED_HOURS = "edgekube.io/metered-hours"
OVER_BUDGET = "OverBudget"
"""The node condition."""
_TIME = r"([01]?\d|2[0-3]|24(?=:00)):([0-5]\d)"
MAX_RANGES = 24


class Budgets(NamedTuple):
    """Bytes a day on the link and to the disk (None: no limit), and ranges of minutes since midnight."""

    data: int | None = None
    flash: int | None = None
    metered_hours: tuple[tuple[int, int], ...] = ()

    def is_metered_at(self, minute: int) -> bool:
        """Tell whether a minute of the day is metered; a range may span midnight."""
        return any(
            start <= minute < end if start < end else not end <= minute < start
            for start, end in self.metered_hours
        )


def _bytes(text: str) -> int:
    with suppress(quantity.InvalidQuantity):
        # 50m are 0.05 bytes.
        if 1000 <= (amount := quantity.value(text)) <= 10**15:
            return amount
    raise ValueError("must be bytes a day from 1k to 1P, e.g. 50M or 2Gi")


def _hours(text: str) -> tuple[tuple[int, int], ...]:
    ranges = []
    for part in text.split(",", MAX_RANGES - 1):
        if (found := re.fullmatch(f"{_TIME}-{_TIME}", part.strip())) is None:
            raise ValueError("must be times of day, e.g. 08:00-12:00,14:00-22:00")
        ranges.append((int(found[1]) * 60 + int(found[2]), int(found[3]) * 60 + int(found[4])))
    return tuple(ranges)


PARSERS: Mapping[str, Callable[[str], Any]] = {
    DATA_BUDGET: _bytes,
    FLASH_BUDGET: _bytes,
    METERED_HOURS: _hours,
}
"""In the order of Budgets' fields; each raises ValueError."""


def read_budgets(annotations: Mapping[str, str]) -> Budgets:
    """Return the budgets in a Node's annotations, which the API server has validated."""
    found = {}
    for field, (name, parse) in zip(Budgets._fields, PARSERS.items(), strict=True):
        if name in annotations:
            found[field] = parse(annotations[name])
    return Budgets(**found)
