"""The newest summary of each node (kubelet summary API shape, JSON), kept compressed: a sixth of the memory."""

import zlib
from collections.abc import Iterator, MutableMapping


class NodeSummaries(MutableMapping[str, bytes]):
    """By node name."""

    def __init__(self) -> None:
        self._packed: dict[str, bytes] = {}

    def __getitem__(self, node: str) -> bytes:
        return zlib.decompress(self._packed[node])

    def __setitem__(self, node: str, summary: bytes) -> None:
        packer = zlib.compressobj(1, wbits=12, memLevel=4)
        self._packed[node] = packer.compress(summary) + packer.flush()

    def __delitem__(self, node: str) -> None:
        del self._packed[node]

    def __iter__(self) -> Iterator[str]:
        return iter(self._packed)

    def __len__(self) -> int:
        return len(self._packed)
