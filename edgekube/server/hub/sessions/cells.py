"""Tracks the nodes that are connected to the other MQTT brokers of a large cluster.

A large cluster can be split into cells. Each cell serves some of the nodes, and has its own broker and its
own hub (the server component that talks to agents). The cells report their connected nodes to the server that
is the elected leader. The leader answers with the messages that each cell must forward to its nodes.

Desired state and node reports do not use this module, because every hub reads and writes them through the
API.
"""

import asyncio
from collections.abc import Callable

import msgspec

from edgekube.protocol.wire import MessageKind

REPORT_SECONDS = 0.5
"""The interval at which a cell reports to the leader."""
REPORT_TIMEOUT_SECONDS = 10.0
"""The time without a report after which a cell's nodes no longer count as connected."""


class CellReport(msgspec.Struct, frozen=True):
    """The periodic report that a cell (one MQTT broker and its nodes) sends to the elected leader.

    It lists the cell's connected and disconnected nodes, and the nodes' metrics summaries that arrived since
    the last report.
    """

    cell: str
    connected: frozenset[str] = frozenset()
    lost: frozenset[str] = frozenset()
    summaries: dict[str, bytes] = {}


class CellAnswer(msgspec.Struct, frozen=True):
    """The elected leader's answer to a cell's report of its connected and disconnected nodes.

    In a large cluster, the nodes are divided into cells. A cell is one MQTT broker and its nodes.
    """

    elsewhere: frozenset[str] = frozenset()
    """The cell's disconnected nodes that are now connected to another cell."""
    notices: frozenset[tuple[str, MessageKind]] = frozenset()
    """The messages without a body that the cell must forward, as (node, kind) pairs."""


class OtherCells:
    """Tracks the nodes that are connected to the cluster's other MQTT brokers (cells).

    The information comes from the latest report of each cell.
    """

    def __init__(self) -> None:
        self._now = asyncio.get_running_loop().time
        self._cells: dict[str, tuple[frozenset[str], float]] = {}
        self._notices: dict[str, set[tuple[str, MessageKind]]] = {}

    def update(self, cell: str, nodes: frozenset[str]) -> None:
        """Record which nodes are currently connected to the MQTT broker that `cell` names."""
        self._cells[cell] = (nodes, self._now() + REPORT_TIMEOUT_SECONDS)

    def cells_of(self, node: str) -> list[str]:
        """Return the cells (MQTT brokers with their nodes) that report a node as connected.

        There can be several, because the node's previous cell may not have detected the disconnection yet.
        """
        return [cell for cell, (nodes, until) in self._cells.items() if node in nodes and until > self._now()]

    def notify(self, node: str, kind: MessageKind) -> None:
        """Queue a message without a body for a node that is connected to another MQTT broker.

        Do nothing if the node is not connected to another broker.
        """
        for cell in self.cells_of(node):
            self._notices.setdefault(cell, set()).add((node, kind))

    def answer(self, report: CellReport, is_connected: Callable[[str], bool]) -> CellAnswer:
        """Record which nodes another MQTT broker serves, and build the answer to that broker's report."""
        self.update(report.cell, report.connected)
        return CellAnswer(
            frozenset(filter(is_connected, report.lost)), frozenset(self._notices.pop(report.cell, ()))
        )
