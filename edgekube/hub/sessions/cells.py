"""
Cells: several hubs, each for the boards at one broker. What the leader has to know of the others, and tells them.

Desired state and reports need none of this: every hub reads and writes them through the API.
"""

import asyncio
from collections.abc import Callable

import msgspec

from edgekube.transport.wire import MessageKind

REPORT_SECONDS = 0.5
SILENCE_SECONDS = 10.0
"""Without a report, after which a cell's boards no longer count as connected."""


class CellReport(msgspec.Struct, frozen=True):
    """A cell's boards, those it has lost, and the summaries that came since its last report."""

    cell: str
    connected: frozenset[str] = frozenset()
    lost: frozenset[str] = frozenset()
    summaries: dict[str, bytes] = {}


class CellAnswer(msgspec.Struct, frozen=True):
    """Which of a cell's boards another has, and notices without a body for those it has."""

    elsewhere: frozenset[str] = frozenset()
    notices: frozenset[tuple[str, MessageKind]] = frozenset()


class OtherCells:
    """The boards of other cells, as far as this hub was told."""

    def __init__(self) -> None:
        self._now = asyncio.get_running_loop().time
        self._cells: dict[str, tuple[frozenset[str], float]] = {}
        self._notices: dict[str, set[tuple[str, MessageKind]]] = {}

    def update(self, cell: str, nodes: frozenset[str]) -> None:
        """Note the boards that are connected to a cell now."""
        self._cells[cell] = (nodes, self._now() + SILENCE_SECONDS)

    def cells_of(self, node: str) -> list[str]:
        """Return the cells that have a board; the one it has left may not have noticed."""
        return [cell for cell, (nodes, until) in self._cells.items() if node in nodes and until > self._now()]

    def notify(self, node: str, kind: MessageKind) -> None:
        """Have a notice passed on to a board, if it is in another cell."""
        for cell in self.cells_of(node):
            self._notices.setdefault(cell, set()).add((node, kind))

    def answer(self, report: CellReport, is_connected: Callable[[str], bool]) -> CellAnswer:
        """Take a report, as the leader."""
        self.update(report.cell, report.connected)
        return CellAnswer(
            frozenset(filter(is_connected, report.lost)), frozenset(self._notices.pop(report.cell, ()))
        )
