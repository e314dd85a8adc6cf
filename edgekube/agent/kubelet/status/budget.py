"""Tracks the node's daily network traffic and disk writes, and compares them with its budgets.

The measurements come from the kernel's byte counters.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from datetime import date
from typing import NamedTuple

import msgspec

from edgekube.api.edge.board_annotations import CONNECTION_ANNOTATION
from edgekube.api.edge.budgets import (
    DATA_BUDGET,
    FLASH_BUDGET,
    METERED_HOURS,
    OVER_BUDGET,
    Budgets,
    read_budgets,
)
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.client.control.object_cache import ObjectCache
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.board.base import BoardStats, has_written
from edgekube.lib.clock import Clock, local_time
from edgekube.lib.filesystem.checked import StateFile
from edgekube.lib.problems import retry_in

log = logging.getLogger(__name__)

SAVE_SECONDS = 3600.0
"""The interval between saves while the disk is being written anyway. An idle node saves at shutdown."""
MAX_UNSAVED_BYTES = 100_000_000
"""The traffic after which usage is saved on an idle disk too, which limits what a power cut can lose."""
SAVE_FRACTION = 0.1
"""Usage is also saved each time it grows by this fraction of a budget."""
CONSEQUENCE = "backups and large image pulls are postponed and telemetry is reduced until midnight"


BytesBeyondLan = Callable[[str], Awaitable[Mapping[str, int]]]
"""A function that returns an interface's byte counters without LAN traffic.

If it returns no counters, all traffic counts toward the budget.
"""


class BudgetStatus(NamedTuple):
    """The restrictions that follow from the node's daily traffic and disk write budgets."""

    is_over: bool = False
    is_metered: bool = False
    pulls_wait: str = ""
    """The reason why backups and pulls of large images are postponed, or "" if they are allowed."""
    conditions: Mapping[str, tuple[bool, str, str]] = {}


class Spending(msgspec.Struct, frozen=True):
    """The node's network traffic and disk writes on one day, in bytes.

    It also holds the last values of the kernel's counters. `day` is a date ordinal, as returned by
    `date.toordinal`.
    """

    day: int = 0
    data: int = 0
    flash: int = 0
    boot_id: str = ""
    link_bytes: dict[str, int] = {}
    disk_bytes: int = 0
    had_budget: bool = False
    """Whether the node has ever had a budget.

    If so, its condition is still reported so that it can be cleared.
    """
    month_data: int = 0
    """The network traffic in the calendar month that contains `day`."""


def advance(before: Spending, stats: BoardStats, *, day: int, boot_id: str) -> Spending:
    """Return today's network traffic and disk writes, updated from the kernel's counters.

    The result also holds this month's network traffic. If a reboot sets the clock back to yesterday, the
    totals are not reset.

    Args:
        day: The ordinal of the current local date.
        boot_id: The ID of the current boot. The kernel's counters start at zero after a reboot.
    """
    links, disk = (before.link_bytes, before.disk_bytes) if boot_id == before.boot_id else ({}, 0)
    data = sum(_growth(links.get(name, 0), stats.link_bytes[name]) for name in stats.uplinks)
    flash = _growth(disk, stats.disk_written_bytes)
    is_same_day = day <= before.day <= day + 1
    is_same_month = is_same_day or (before.day > 0 and _month(before.day) == _month(day))
    return msgspec.structs.replace(
        before,
        day=before.day if is_same_day else day,
        boot_id=boot_id,
        data=before.data + data if is_same_day else 0,
        flash=before.flash + flash if is_same_day else 0,
        month_data=before.month_data + data if is_same_month else 0,
        link_bytes={name: links[name] for name in list(links)[-16:]} | dict(stats.link_bytes),
        disk_bytes=stats.disk_written_bytes,
    )


def _month(day: int) -> date:
    """Return the first day of the month that contains a date ordinal."""
    return date.fromordinal(day).replace(day=1)


def _growth(before: int, now: int) -> int:
    """Return a counter's increase. A lower value means a reset, as on a modem after reconnecting."""
    return now - before if now >= before else now


def plan(spent: Spending, budgets: Budgets, *, minute: int, metered: bool) -> BudgetStatus:
    """Compare today's network traffic and disk writes with the node's daily budgets.

    Args:
        minute: The current local time, in minutes since midnight.
        metered: Whether the node's connection is metered at all times.

    Returns:
        The resulting restrictions, such as postponing pulls of large images.
    """
    pairs = {DATA_BUDGET: (spent.data, budgets.data), FLASH_BUDGET: (spent.flash, budgets.flash)}
    over = " and ".join(name for name, (used, limit) in pairs.items() if limit and used >= limit)
    in_hours = budgets.is_metered_at(minute)
    condition_value = (
        (True, "BudgetSpent", f"{over} spent: {CONSEQUENCE}")
        if over
        else (False, "WithinBudget", "the node is within its daily data and disk write budgets")
    )
    return BudgetStatus(
        is_over=bool(over),
        is_metered=metered or in_hours,
        pulls_wait=f"the node has spent today's {over}"
        if over
        else f"the node is in its {METERED_HOURS}"
        if in_hours
        else "",
        conditions={OVER_BUDGET: condition_value} if spent.had_budget else {},
    )


def needs_saving(
    spent: Spending, saved: Spending, *, budgets: Budgets, age_seconds: float, is_disk_active: bool
) -> bool:
    """Return whether usage must be saved now. `age_seconds` is the time since `saved` was written."""
    has_much_traffic = abs(spent.month_data - saved.month_data) >= MAX_UNSAVED_BYTES
    is_due = age_seconds >= SAVE_SECONDS and (is_disk_active or has_much_traffic)
    return is_due or _steps(spent, budgets) != _steps(saved, budgets)


class BudgetMeter:
    """Counts the node's network traffic and disk writes against its daily budgets.

    `status` holds the resulting restrictions. When they change, `changed` is called with the old and the new
    status.
    """

    def __init__(
        self,
        *,
        config: KubeletConfig,
        nodes: ObjectCache[core_v1.Node],
        boot_id: str,
        clock: Clock,
        changed: Callable[[BudgetStatus, BudgetStatus], None],
        beyond_lan: BytesBeyondLan | None,
    ) -> None:
        self._config = config
        self._nodes = nodes
        self._boot_id = boot_id
        self._clock = clock
        self._changed = changed
        self._beyond_lan = beyond_lan
        self.status = BudgetStatus()
        self._file = StateFile(config.data_dir / "spending.json", Spending)
        self.spent = self._file.load() or Spending()
        self._saved = self.spent
        self._saved_at = asyncio.get_running_loop().time()

    async def count(self, stats: BoardStats) -> None:
        """Update today's traffic and disk write totals from the kernel's counters.

        This also updates `status`, the restrictions that follow from the daily budgets.
        """
        if (
            self._beyond_lan
            and len(stats.uplinks) == 1
            and (counters := await self._beyond_lan(stats.uplinks[0]))
        ):
            stats = replace(stats, link_bytes={**stats.link_bytes, **counters}, uplinks=tuple(counters))
        local = local_time(self._clock())
        node = self._nodes.get(Key("", self._config.node_name))
        annotations = node.metadata.annotations if node else {}
        budgets = read_budgets(annotations)
        is_disk_active = has_written(self.spent.disk_bytes, stats.disk_written_bytes)
        self.spent = advance(self.spent, stats, day=date(*local[:3]).toordinal(), boot_id=self._boot_id)
        if budgets.data or budgets.flash:
            self.spent = msgspec.structs.replace(self.spent, had_budget=True)
        before = self.status
        self.status = plan(
            self.spent,
            budgets,
            minute=local.tm_hour * 60 + local.tm_min,
            metered=annotations.get(CONNECTION_ANNOTATION) == "metered",
        )
        if self.status != before:
            self._changed(before, self.status)
        now = asyncio.get_running_loop().time()
        age = now - self._saved_at
        if needs_saving(
            self.spent, self._saved, budgets=budgets, age_seconds=age, is_disk_active=is_disk_active
        ):
            self._saved = self.spent
            self._saved_at = now
            await asyncio.to_thread(self._write, self.spent)

    def flush(self) -> None:
        """Save the usage that has not been saved yet. This blocks, so call it only when the agent stops."""
        if self.spent != self._saved:
            self._write(self.spent)

    def _write(self, spent: Spending) -> None:
        try:
            self._file.save(spent)
        except OSError as error:
            log.warning(
                "cannot write today's network traffic and disk write totals to %s: %s",
                self._file.path,
                error.strerror,
                extra=retry_in(SAVE_SECONDS),
            )


def _steps(spent: Spending, budgets: Budgets) -> list[int]:
    pairs = ((spent.data, budgets.data), (spent.flash, budgets.flash))
    return [spent.had_budget, *(int(min(used / limit, 1) / SAVE_FRACTION) for used, limit in pairs if limit)]
