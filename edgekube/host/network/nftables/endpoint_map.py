"""Maintains the nftables map `endpoints`, which maps numbers to the backends of all Services.

Each Service chain owns a range of consecutive numbers, one for each backend. Its rule picks a number from
that range and looks it up in the map. Thousands of Services therefore need only one map and a few netlink
messages. If only a backend's address changes, no rule has to change.
"""

import struct
from collections.abc import Sequence

from edgekube.host.network.base import Backend, NetworkError
from edgekube.host.network.nftables import expressions as nft
from edgekube.host.network.nftables.families import AddressFamily
from edgekube.host.network.nftables.transaction import NUMBER, PORT, Transaction

ENDPOINTS = "endpoints"
_MAX_NUMBERS = 1 << 32


class EndpointMap:
    """Collects the changes that one transaction makes to the nftables map of Service backends.

    The map is named `endpoints`. Call `mark_committed` after the transaction succeeds.
    """

    def __init__(self, family: AddressFamily) -> None:
        self.count = 0
        self._family = family
        self._starts: dict[str, int] = {}
        self._pending_starts: dict[str, int | None] = {}
        self._next = 0
        self._removed: list[bytes] = []
        self._added: list[tuple[bytes, bytes]] = []

    def begin(self) -> None:
        """Discard the uncommitted changes to the nftables map of Service backends."""
        self._pending_starts = {}
        self._removed = []
        self._added = []

    def put(self, chain: str, old: Sequence[Backend], new: Sequence[Backend]) -> int:
        """Replace the backends of a Service's nftables chain, and return the first backend's key.

        The keys are consecutive numbers in the nftables map `endpoints`. The first key stays the same if the
        count of backends does not change.

        Args:
            chain: The name of the chain.
            old: The backends that the chain currently has in the kernel.
            new: The desired backends.

        Raises:
            NetworkError: All 32-bit keys have been used.
        """
        before = self._pack_backends(old)
        after = self._pack_backends(new)
        if before and len(before) == len(after):
            start = self._starts[chain]
            changed = [number for number, value in enumerate(after) if value != before[number]]
            self._removed += [_key(start + number) for number in changed]
            self._added += [(_key(start + number), after[number]) for number in changed]
            return start
        if before:
            start = self._starts[chain]
            self._removed += [_key(number) for number in range(start, start + len(before))]
            self._pending_starts[chain] = None
        if not after:
            return 0
        start = self._next
        self._next += len(after)
        if self._next > _MAX_NUMBERS:
            # The caller then rewrites the whole table, which restarts the numbers at 0.
            raise NetworkError("the nftables map of Service endpoints has run out of index numbers")
        self._added += [(_key(start + number), value) for number, value in enumerate(after)]
        self._pending_starts[chain] = start
        return start

    def write(self, change: Transaction) -> None:
        """Add the pending changes to the map of Service backends to an nftables transaction."""
        change.delete_elements(ENDPOINTS, self._removed)
        change.add_pairs(ENDPOINTS, self._added)

    def mark_committed(self) -> None:
        """Record that the kernel accepted the changes to the nftables map of Service backends."""
        for chain, start in self._pending_starts.items():
            if start is None:
                del self._starts[chain]
            else:
                self._starts[chain] = start
        self.count += len(self._added) - len(self._removed)
        self.begin()

    def _pack_backends(self, backends: Sequence[Backend]) -> list[bytes]:
        pack = self._family.pack
        port_key = nft.port_key
        return [pack(address) + port_key(port) for address, port, _local in backends]


def _key(number: int) -> bytes:
    return _pack(number)


_pack = struct.Struct("=I").pack


def add_endpoint_map(change: Transaction, family: AddressFamily) -> None:
    """Add an empty `endpoints` map, which holds Service backends, to an nftables transaction."""
    change.add_map(ENDPOINTS, [NUMBER], [family.field, PORT], typeof=_typeof(family))


_NUMGEN = 23
_PAYLOAD = 7
_CONCATENATION = 13
"""The number of the concatenation expression in nft(8)'s internal list of expression types."""
_TRANSPORT_HEADER = 11
_DESTINATION_PORT = 2
_DESTINATION = {"ip": (12, 12), "ip6": (13, 9)}
"""nft(8)'s numbers for the IP header and its destination address field, by family."""


def _typeof(family: AddressFamily) -> bytes:
    """Encode `typeof numgen inc mod 2 : ip daddr . th dport` as user data for nft(8).

    The kernel ignores this data. nft(8) needs it to print the type of a map key that is a plain number.
    Without the correct type, nft(8) could not load its own listing of the table.
    """
    address, port = (
        _user_data(1, _user_data(0, _PAYLOAD) + _user_data(1, _user_data(0, header) + _user_data(1, value)))
        for header, value in (_DESTINATION[family.name], (_TRANSPORT_HEADER, _DESTINATION_PORT))
    )
    numgen = _user_data(0, _NUMGEN) + _user_data(1, _user_data(0, 0) + _user_data(1, 2) + _user_data(2, 0))
    # The first element of a concatenation has the number 0.
    value = _user_data(0, _CONCATENATION) + _user_data(1, b"\0" + address[1:] + port)
    return (
        _user_data(0, 1) + _user_data(1, 0) + _user_data(3, numgen) + _user_data(4, value) + _user_data(6, 0)
    )


def _user_data(kind: int, value: bytes | int) -> bytes:
    """Pack one item of nft(8) user data as type, length and value."""
    data = value if isinstance(value, bytes) else struct.pack("=I", value)
    return bytes([kind, len(data)]) + data
