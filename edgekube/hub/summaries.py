"""The newest summary of each node (kubelet summary API shape, JSON), kept compressed."""

from collections.abc import Iterator, MutableMapping

from edgekube.transport.stats_delta import PackedSummary, apply_delta
from edgekube.transport.wire import StatsDelta


class NodeSummaries(MutableMapping[str, bytes]):
    """By node name."""

    def __init__(self) -> None:
        self._packed: dict[str, PackedSummary] = {}

    def apply(self, node: str, delta: StatsDelta) -> None:
        """Change a node's summary; raises MalformedData."""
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
