"""Keeps the layers of all pushed images for a week after a restore of the server.

A restored store does not refer to the images that were pushed after its snapshot. Undoing the restore, or
restoring a newer snapshot, needs them again. The week counts the server's running time, because a board may
boot with any date.
"""

from collections.abc import Callable, Mapping
from pathlib import Path

import msgspec

from edgekube.lib.filesystem.checked import StateFile

HOLD_HOURS = 7 * 24


class _Hold(msgspec.Struct, frozen=True, kw_only=True):
    digests: dict[str, set[str]]
    remaining_hours: int = HOLD_HOURS


class UndoHold:
    """The file that lists the kept images. A restore creates it empty. The methods block."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def digests(self, stored: Callable[[], dict[str, set[str]]]) -> Mapping[str, set[str]]:
        """Return the digests to keep, by repository. An empty or damaged file is filled from `stored`."""
        if not self._path.exists():
            return {}
        if (hold := self._load()) is None:
            hold = _Hold(digests=stored())
            StateFile(self._path, _Hold).save(hold)
        return hold.digests

    def count_hour(self) -> None:
        """Record that the server has run for another hour, and end the hold after the last one."""
        if (hold := self._load()) is None:
            return
        if hold.remaining_hours > 1:
            shorter = _Hold(digests=hold.digests, remaining_hours=hold.remaining_hours - 1)
            StateFile(self._path, _Hold).save(shorter)
        else:
            self._path.unlink()

    def _load(self) -> _Hold | None:
        has_content = self._path.exists() and self._path.stat().st_size > 0
        return StateFile(self._path, _Hold).load() if has_content else None
