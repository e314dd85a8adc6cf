"""Allocates numbers, such as IP addresses and ports, from a range.

No operation awaits, so each one is atomic on the event loop.
"""

import random
import time
from collections.abc import Container, Iterable, Iterator
from itertools import chain


class AllocationMap:
    """The allocated IP addresses or ports as integers, with the time of each allocation."""

    def __init__(self) -> None:
        self._since: dict[int, float] = {}
        """Maps each allocated number to its allocation time on the monotonic clock, in seconds."""

    def __contains__(self, number: int) -> bool:
        return number in self._since

    def allocate(self, number: int) -> bool:
        """Allocate a specific IP address or port, given as an integer. Return False if it is taken."""
        if number in self._since:
            return False
        self._since[number] = time.monotonic()
        return True

    def release(self, number: int) -> None:
        """Release an allocated IP address or port, given as an integer. Do nothing if it is free."""
        self._since.pop(number, None)

    def __iter__(self) -> Iterator[int]:
        return iter(tuple(self._since))

    def retain(self, used: Iterable[int], before: float) -> set[int]:
        """Synchronize the allocations with the IP addresses or ports that are in use.

        Args:
            used: The addresses or ports that are in use, as integers. They are marked as allocated.
            before: A time on the monotonic clock. Unused values that were allocated before that time are
                released.

        Returns:
            The leaked values that this call released.
        """
        used = set(used)
        leaked = {n for n, since in self._since.items() if n not in used and since < before}
        for number in leaked:
            del self._since[number]
        for number in used - self._since.keys():
            self._since[number] = before
        return leaked


class RangeAllocator:
    """Allocates numbers from `first` to `last`, inclusive.

    The lowest `band` numbers are meant for explicit requests, so automatic allocation uses them only when the
    rest is full (KEP-3070, KEP-3668). Numbers in `reserved` are never allocated automatically.
    """

    def __init__(
        self, first: int, last: int, *, allocations: AllocationMap, band: int, reserved: Iterable[int] = ()
    ) -> None:
        self.first = first
        self.last = last
        self._reserved = frozenset(reserved)
        self._allocations = allocations
        self._band = first + min(band, last - first)

    def __contains__(self, number: int) -> bool:
        return self.first <= number <= self.last

    def allocate_next(self, avoided: Container[int] = ()) -> int | None:
        """Allocate a random free IP address or port, as an integer. Return None if none is free."""
        for low, high in ((self._band, self.last), (self.first, self._band - 1)):
            if low > high:
                continue
            start = random.randint(low, high)  # noqa: S311 - not used for security
            for number in chain(range(start, high + 1), range(low, start)):
                if (
                    number not in self._reserved
                    and number not in avoided
                    and self._allocations.allocate(number)
                ):
                    return number
        return None


def static_address_band(size: int) -> int:
    """Return how many addresses of a CIDR are reserved for static assignment (KEP-3070)."""
    return min(max(16, size // 16), 256)


def static_port_band(size: int) -> int:
    """Return how many node ports are reserved for static assignment (KEP-3668).

    A range of 16 ports or fewer has no reserved ports.
    """
    return min(max(16, size // 32), 128) if size > 16 else 0
