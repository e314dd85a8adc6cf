"""Keeps the newest metrics summary of each node, as JSON in the format of the kubelet's summary API."""

from collections.abc import Callable, Iterator, MutableMapping

import msgspec

from edgekube.api.types import core_v1
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.protocol.stats_delta import PackedSummary, apply_delta
from edgekube.protocol.wire import Envelope, MessageKind, StatsDelta, StatsReport, StatsWanted
from edgekube.server.hub.downlink.messenger import NodeMessenger


class _Disk(msgspec.Struct, rename="camel"):
    available_bytes: int


class _NodeMetrics(msgspec.Struct):
    fs: _Disk


class _Summary(msgspec.Struct):
    node: _NodeMetrics


class NodeSummaries(MutableMapping[str, bytes]):
    """The metrics summary of each node, by node name. The summaries are stored compressed."""

    def __init__(self) -> None:
        self._packed: dict[str, PackedSummary] = {}

    def apply(self, node: str, delta: StatsDelta) -> None:
        """Update a node's metrics summary with the changes that the node has sent.

        Raises:
            MalformedData: The changes do not match the stored summary.
        """
        self._packed[node] = apply_delta(self._packed.get(node) or PackedSummary.of(b""), delta)

    def __getitem__(self, node: str) -> bytes:
        return self._packed[node].unpack()

    def __setitem__(self, node: str, summary: bytes) -> None:
        self._packed[node] = PackedSummary.of(summary)

    def __delitem__(self, node: str) -> None:
        del self._packed[node]

    def __iter__(self) -> Iterator[str]:
        return iter(self._packed)

    def __len__(self) -> int:
        return len(self._packed)


class SummaryCollector:
    """Receives metrics summaries from nodes and passes them to subscribers."""

    def __init__(self, messenger: NodeMessenger, *, is_connected: Callable[[str], bool]) -> None:
        self._messenger = messenger
        self._is_connected = is_connected
        self._subscribers: list[Callable[[str, bytes], None]] = []
        self.by_node = NodeSummaries()
        """The newest summaries, including those of offline nodes."""

    def subscribe(self, handler: Callable[[str, bytes], None]) -> None:
        """Call `handler(node, summary)` for each metrics summary that a node sends.

        The handler must not block.
        """
        self._subscribers.append(handler)

    def current(self, node: str) -> bytes | None:
        """Return a node's newest metrics summary, or None if the node has sent none or is offline."""
        return self.by_node.get(node) if self._is_connected(node) else None

    def free_disk_bytes(self, node: str) -> int | None:
        """Return the free space on the disk with a node's data directory, or None if it is unknown."""
        try:
            return decode_json(self.current(node) or b"", _Summary).node.fs.available_bytes
        except MalformedData:
            return None

    def observe(self, node: str, summary: bytes) -> None:
        """Store a node's newest metrics summary and pass it to the subscribers."""
        self.by_node[node] = summary
        self._publish(node, summary)

    def report_received(self, node: str, _envelope: Envelope, report: StatsReport) -> None:
        """Handle a message in which a node sends its complete metrics summary instead of changes."""
        self.observe(node, report.summary)

    def delta_received(self, node: str, _envelope: Envelope, delta: StatsDelta) -> None:
        """Update a node's metrics summary with the changes that the node has sent.

        If the changes do not match the stored summary, request a complete summary from the node.
        """
        try:
            self.by_node.apply(node, delta)
            self._publish(node, self.by_node[node])
        except MalformedData:
            self._messenger.send(node, (MessageKind.STATS_WANTED, StatsWanted()))

    def node_changed(self, old: core_v1.Node | None, new: core_v1.Node | None) -> None:
        """Delete the metrics summary of a node whose Node object was deleted."""
        if new is None and old is not None:
            self.by_node.pop(old.metadata.name, None)

    def _publish(self, node: str, summary: bytes) -> None:
        for handler in self._subscribers:
            handler(node, summary)
