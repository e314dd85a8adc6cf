"""What the board has spent today on its link and its disk, by the kernel's counters, against its budgets."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from datetime import date
from typing import NamedTuple

import msgspec

from edgekube.api.edge.boards import LINK_ANNOTATION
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
from edgekube.board.base import BoardStats
from edgekube.control.object_cache import ObjectCache
from edgekube.lib.clock import Clock
from edgekube.lib.filesystem.files import write_atomic
from edgekube.node.common.config import KubeletConfig

log = logging.getLogger(__name__)

SAVE_SECONDS = 3600.0
SAVE_SHARE = 0.1
"""A power cut forgets what was spent in so long at most, and no more than that share of a budget."""
CONSEQUENCE = "until midnight large image pulls wait and little telemetry is sent"


BytesBeyondLan = Callable[[str], Awaitable[Mapping[str, int]]]
"""Returns an interface's byte counters without the traffic of its LAN. If it returns none, all traffic counts."""


class BudgetStatus(NamedTuple):
    """What the board's budgets demand now."""

    is_over: bool = False
    is_metered: bool = False
    pulls_wait: str = ""
    """Why large images are not pulled; "": they are."""
    conditions: Mapping[str, tuple[bool, str, str]] = {}


class Spending(msgspec.Struct, frozen=True):
    """Bytes spent on a day (its ordinal), and the counters as they were last read."""

    day: int = 0
    data: int = 0
    flash: int = 0
    boot_id: str = ""
    link_bytes: dict[str, int] = {}
    disk_bytes: int = 0
    had_budget: bool = False
    """Whether the Node has the condition, which must not stay true."""


def advance(before: Spending, stats: BoardStats, *, day: int, boot_id: str) -> Spending:
    """Return the spending after a reading. A clock that a boot set back to yesterday gives no new budget."""
    links, disk = (before.link_bytes, before.disk_bytes) if boot_id == before.boot_id else ({}, 0)
    data = sum(_growth(links.get(name, 0), stats.link_bytes[name]) for name in stats.uplinks)
    flash = _growth(disk, stats.disk_written_bytes)
    is_same_day = day <= before.day <= day + 1
    return msgspec.structs.replace(
        before,
        day=before.day if is_same_day else day,
        boot_id=boot_id,
        data=before.data + data if is_same_day else 0,
        flash=before.flash + flash if is_same_day else 0,
        link_bytes={name: links[name] for name in list(links)[-16:]} | dict(stats.link_bytes),
        disk_bytes=stats.disk_written_bytes,
    )


def _growth(before: int, now: int) -> int:
    """A counter that fell began anew, as a modem's does with each connection."""
    return now - before if now >= before else now


def plan(spent: Spending, budgets: Budgets, *, minute: int, metered: bool) -> BudgetStatus:
    """Return what follows at a minute of the day; `metered`: the link always is."""
    pairs = {DATA_BUDGET: (spent.data, budgets.data), FLASH_BUDGET: (spent.flash, budgets.flash)}
    over = " and ".join(name for name, (used, limit) in pairs.items() if limit and used >= limit)
    in_hours = budgets.is_metered_at(minute)
    verdict = (
        (True, "BudgetSpent", f"{over} spent: {CONSEQUENCE}")
        if over
        else (False, "WithinBudget", "no budget is spent")
    )
    return BudgetStatus(
        is_over=bool(over),
        is_metered=metered or in_hours,
        pulls_wait=f"the node has spent today's {over}"
        if over
        else f"the node is in its {METERED_HOURS}"
        if in_hours
        else "",
        conditions={OVER_BUDGET: verdict} if spent.had_budget else {},
    )


class BudgetMeter:
    """Counts today's spending, keeps `status` current, and calls `changed(before, after)` when it changes."""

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
        self._file = config.data_dir / "spending.json"
        try:
            self.spent = msgspec.json.decode(self._file.read_bytes(), type=Spending)
        except (OSError, ValueError, msgspec.DecodeError):
            self.spent = Spending()
        self._saved = self.spent
        self._saved_at = asyncio.get_running_loop().time()

    async def count(self, stats: BoardStats) -> None:
        """Take a reading."""
        if (
            self._beyond_lan
            and len(stats.uplinks) == 1
            and (counters := await self._beyond_lan(stats.uplinks[0]))
        ):
            stats = replace(stats, link_bytes={**stats.link_bytes, **counters}, uplinks=tuple(counters))
        local = time.localtime(self._clock())
        node = self._nodes.get(Key("", self._config.node_name))
        notes = node.metadata.annotations if node else {}
        budgets = read_budgets(notes)
        self.spent = advance(self.spent, stats, day=date(*local[:3]).toordinal(), boot_id=self._boot_id)
        if budgets.data or budgets.flash:
            self.spent = msgspec.structs.replace(self.spent, had_budget=True)
        before = self.status
        self.status = plan(
            self.spent,
            budgets,
            minute=local.tm_hour * 60 + local.tm_min,
            metered=notes.get(LINK_ANNOTATION) == "metered",
        )
        if self.status != before:
            self._changed(before, self.status)
        await self._save(budgets)

    async def _save(self, budgets: Budgets) -> None:
        now = asyncio.get_running_loop().time()
        if now - self._saved_at < SAVE_SECONDS and _steps(self.spent, budgets) == _steps(
            self._saved, budgets
        ):
            return
        self._saved = self.spent
        self._saved_at = now
        try:
            await asyncio.to_thread(write_atomic, self._file, msgspec.json.encode(self.spent))
        except OSError as error:
            log.warning("cannot write %s: %s", self._file, error.strerror)


def _steps(spent: Spending, budgets: Budgets) -> list[int]:
    pairs = ((spent.data, budgets.data), (spent.flash, budgets.flash))
    return [spent.had_budget, *(int(min(used / limit, 1) / SAVE_SHARE) for used, limit in pairs if limit)]
