"""
The nftables map `endpoints`: addresses and ports of all Services' backends, by number.

A chain's backends are in a row, from which its rule picks. So thousands of services are one map in few
messages, and where only an address changes no rule is touched.
"""

import struct
from collections.abc import Sequence

from edgekube.network.base import Backend, NetworkError
from edgekube.network.nftables import expressions as nft
from edgekube.network.nftables.families import AddressFamily
from edgekube.network.nftables.transaction import NUMBER, PORT, Transaction

ENDPOINTS = "endpoints"
_NUMBERS = 1 << 32


class EndpointMap:
    """Collects changes of the map for a transaction; call `settle` once it is committed."""

    def __init__(self, family: AddressFamily) -> None:
        self.count = 0
        self._family = family
        self._starts: dict[str, int] = {}
        self._moved: dict[str, int | None] = {}
        self._next = 0
        self._gone: list[bytes] = []
        self._new: list[tuple[bytes, bytes]] = []

    def begin(self) -> None:
        """Discard changes that were not committed."""
        self._moved = {}
        self._gone = []
        self._new = []

    def put(self, chain: str, old: Sequence[Backend], new: Sequence[Backend]) -> int:
        """Replace a chain's backends; return the number of the first one, which stays if their count does."""
        before = self._places(old)
        after = self._places(new)
        if before and len(before) == len(after):
            start = self._starts[chain]
            moved = [number for number, place in enumerate(after) if place != before[number]]
            self._gone += [_key(start + number) for number in moved]
            self._new += [(_key(start + number), after[number]) for number in moved]
            return start
        if before:
            start = self._starts[chain]
            self._gone += [_key(number) for number in range(start, start + len(before))]
            self._moved[chain] = None
        if not after:
            return 0
        start = self._next
        self._next += len(after)
        if self._next > _NUMBERS:
            # Whoever asked writes the table anew then, which begins at 0.
            raise NetworkError("the numbers of endpoints are used up")
        self._new += [(_key(start + number), place) for number, place in enumerate(after)]
        self._moved[chain] = start
        return start

    def write(self, change: Transaction) -> None:
        """Write the collected changes."""
        change.delete_elements(ENDPOINTS, self._gone)
        change.add_pairs(ENDPOINTS, self._new)

    def settle(self) -> None:
        """Record that the changes were committed."""
        for chain, start in self._moved.items():
            if start is None:
                del self._starts[chain]
            else:
                self._starts[chain] = start
        self.count += len(self._new) - len(self._gone)
        self.begin()

    def _places(self, backends: Sequence[Backend]) -> list[bytes]:
        pack = self._family.pack
        port_key = nft.port_key
        return [pack(address) + port_key(port) for address, port, _local in backends]


def _key(number: int) -> bytes:
    return _pack(number)


_pack = struct.Struct("=I").pack


def add_endpoint_map(change: Transaction, family: AddressFamily) -> None:
    """Add the map, empty."""
    change.add_map(ENDPOINTS, [NUMBER], [family.field, PORT], typeof=_typeof(family))


_NUMGEN = 23
_PAYLOAD = 7
_CONCATENATION = 13
"""Kinds of expressions, as nft(8) numbers them for itself."""
_TRANSPORT_HEADER = 11
_DESTINATION_PORT = 2
_DESTINATION = {"ip": (12, 12), "ip6": (13, 9)}
"""The header and its field, by family."""


def _typeof(family: AddressFamily) -> bytes:
    """
    Say `typeof numgen inc mod 2 : ip daddr . th dport`, which only nft(8) reads.

    A map of plain numbers has no other name there, and it reads no listing in which the types differ.
    """
    address, port = (
        _said(1, _said(0, _PAYLOAD) + _said(1, _said(0, header) + _said(1, place)))
        for header, place in (_DESTINATION[family.name], (_TRANSPORT_HEADER, _DESTINATION_PORT))
    )
    numgen = _said(0, _NUMGEN) + _said(1, _said(0, 0) + _said(1, 2) + _said(2, 0))
    # The first of a concatenation has number 0.
    place = _said(0, _CONCATENATION) + _said(1, b"\0" + address[1:] + port)
    return _said(0, 1) + _said(1, 0) + _said(3, numgen) + _said(4, place) + _said(6, 0)


def _said(kind: int, value: bytes | int) -> bytes:
    """Pack what nft(8) notes for itself: type, length, value."""
    data = value if isinstance(value, bytes) else struct.pack("=I", value)
    return bytes([kind, len(data)]) + data
