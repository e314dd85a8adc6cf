"""Parses the Node annotations that limit a node's daily network traffic and flash writes.

Days and hours are in the node's time zone.
"""

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from edgekube.api import quantity
from edgekube.api.edge.board_annotations import CONNECTION_ANNOTATION

DATA_BUDGET = "edgekube.io/data-budget"
FLASH_BUDGET = "edgekube.io/flash-budget"
METERED_HOURS = "edgekube.io/metered-hours"
OVER_BUDGET = "OverBudget"
"""The type of the node condition that reports an exceeded budget."""
_TIME = r"([01]?\d|2[0-3]|24(?=:00)):([0-5]\d)"
MAX_RANGES = 24


class Budgets(NamedTuple):
    """The daily limits on a node's network traffic and disk writes.

    Attributes:
        data: The network traffic in bytes per day. None means no limit.
        flash: The disk writes in bytes per day. None means no limit.
        metered_hours: The periods in which traffic is costly, so that large image pulls are postponed. Each
            is a start and an end, in minutes since midnight.
    """

    data: int | None = None
    flash: int | None = None
    metered_hours: tuple[tuple[int, int], ...] = ()

    def is_metered_at(self, minute: int) -> bool:
        """Return whether a time of day is in one of the node's metered periods.

        During a metered period, the node treats network traffic as costly and postpones large image pulls. A
        period may span midnight. `minute` counts from midnight.
        """
        return any(
            start <= minute < end if start < end else not end <= minute < start
            for start, end in self.metered_hours
        )


def _parse_bytes(text: str) -> int:
    with suppress(quantity.InvalidQuantity):
        # The lower limit catches the typo `50m`, which means 0.05 bytes.
        if 1000 <= (amount := quantity.value(text)) <= 10**15:
            return amount
    raise ValueError("must be a number of bytes per day from 1k to 1P, e.g. 50M or 2Gi")


def parse_hours(text: str) -> tuple[tuple[int, int], ...]:
    """Parse time ranges such as `08:00-12:00,22:00-02:00` into pairs of minutes since midnight.

    Raises:
        ValueError: The text is not a list of time ranges.
    """
    ranges = []
    for part in text.split(",", MAX_RANGES - 1):
        if (found := re.fullmatch(f"{_TIME}-{_TIME}", part.strip())) is None:
            raise ValueError("must be a comma-separated list of time ranges, e.g. 08:00-12:00,14:00-22:00")
        ranges.append((int(found[1]) * 60 + int(found[2]), int(found[3]) * 60 + int(found[4])))
    return tuple(ranges)


PARSERS: Mapping[str, Callable[[str], Any]] = {
    DATA_BUDGET: _parse_bytes,
    FLASH_BUDGET: _parse_bytes,
    METERED_HOURS: parse_hours,
}
"""The parser for each annotation, in the order of the fields of `Budgets`.

Each parser raises ValueError for an invalid value.
"""


def read_budgets(annotations: Mapping[str, str]) -> Budgets:
    """Parse a Node's daily limits for network traffic and flash writes from its annotations.

    The API server has already validated the annotations.
    """
    values = {}
    for field, (name, parse) in zip(Budgets._fields, PARSERS.items(), strict=True):
        if name in annotations:
            values[field] = parse(annotations[name])
    return Budgets(**values)


def is_metered(annotations: Mapping[str, str]) -> bool:
    """Return whether the annotations of a node mark its connection as metered, or give it a budget."""
    return annotations.get(CONNECTION_ANNOTATION) == "metered" or any(name in annotations for name in PARSERS)
