"""Tracks the nodes that are connected to the hubs of other cells.

A large cluster can be split into cells. Each cell has its own broker and hub, and serves some of the nodes.
The cells report their connected nodes to the leader, which answers with the notices that they must forward.

Desired state and node reports do not use this module, because every hub reads and writes them through the
API.
"""

import asyncio
from collections.abc import Callable

import msgspec

from edgekube.transport.wire import MessageKind

REPORT_SECONDS = 0.5
"""The interval at which a cell reports to the leader."""
REPORT_TIMEOUT_SECONDS = 10.0
"""The time without a report after which a cell's nodes no longer count as connected."""


class CellReport(msgspec.Struct, frozen=True):
    """The periodic report of a cell to the leader.

    It lists the cell's connected and disconnected nodes, and the metrics summaries that arrived since the
    last report.
    """

    cell: str
    connected: frozenset[str] = frozenset()
    lost: frozenset[str] = frozenset()
    summaries: dict[str, bytes] = {}


class CellAnswer(msgspec.Struct, frozen=True):
    """The leader's answer to a CellReport."""

    elsewhere: frozenset[str] = frozenset()
    """The cell's disconnected nodes that are now connected to another cell."""
    notices: frozenset[tuple[str, MessageKind]] = frozenset()
    """The messages without a body that the cell must forward, as (node, kind) pairs."""


class OtherCells:
    """The nodes that are connected to other cells, according to the latest reports."""

    def __init__(self) -> None:
        self._now = asyncio.get_running_loop().time
        self._cells: dict[str, tuple[frozenset[str], float]] = {}
        self._notices: dict[str, set[tuple[str, MessageKind]]] = {}

    def update(self, cell: str, nodes: frozenset[str]) -> None:
        """Record the nodes that are currently connected to a cell."""
        self._cells[cell] = (nodes, self._now() + REPORT_TIMEOUT_SECONDS)

    def cells_of(self, node: str) -> list[str]:
        """Return the cells that report a node as connected.

        There can be several, because the node's previous cell may not have detected the disconnection yet.
        """
        return [cell for cell, (nodes, until) in self._cells.items() if node in nodes and until > self._now()]

    def notify(self, node: str, kind: MessageKind) -> None:
        """Queue a notice for a node, if the node is connected to another cell."""
        for cell in self.cells_of(node):
            self._notices.setdefault(cell, set()).add((node, kind))

    def answer(self, report: CellReport, is_connected: Callable[[str], bool]) -> CellAnswer:
        """Record a cell's report, and build the leader's answer to it."""
        self.update(report.cell, report.connected)
        return CellAnswer(
            frozenset(filter(is_connected, report.lost)), frozenset(self._notices.pop(report.cell, ()))
        )
