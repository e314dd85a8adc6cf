"""Commits transactions to one of edgekube's nftables tables and checks that it is complete."""

import asyncio
import errno
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from edgekube.host.network.netlink.messages import (
    NetfilterSocket,
    NetlinkError,
    attributes,
)
from edgekube.host.network.nftables.transaction import (
    SOCKET_BUFFER_BYTES,
    Transaction,
    commit,
    count_elements,
    count_rules,
)

T = TypeVar("T")

_GET_GENERATION = 10 << 8 | 16

TableSize = tuple[int, Mapping[str, int]]
"""The expected number of rules in a table, and the expected number of elements in each set."""


class KernelTable:
    """An nftables table in this process's network namespace, with its own worker thread.

    Call the blocking methods only through `run_in_thread`.
    """

    def __init__(self, table: str) -> None:
        self.table = table
        self.sent_bytes = self.sent_steps = 0
        """The total size of all netlink batches sent so far, in bytes and in messages."""
        self._generation = -1
        self._executor = ThreadPoolExecutor(1, thread_name_prefix=table)
        self._netlink: NetfilterSocket | None = None

    async def run_in_thread(self, work: Callable[[], T]) -> T:
        """Run a blocking function in this nftables table's worker thread, one call at a time."""
        return await asyncio.get_running_loop().run_in_executor(self._executor, work)

    def close(self) -> None:
        """Close the netlink socket and stop the worker thread. The nftables rules stay in the kernel."""
        # The socket must be closed by the thread that opened it.
        self._executor.submit(self._disconnect).result()
        self._executor.shutdown()

    def _disconnect(self) -> None:
        if self._netlink is not None:
            self._netlink.close()
            self._netlink = None

    def commit(self, *changes: Transaction) -> None:
        """Commit the nftables transactions as one atomic batch. This call blocks."""
        try:
            self.sent_bytes += commit(self._socket(), changes)
            self.sent_steps += sum(len(change.steps) for change in changes)
        finally:
            # Another program may change the ruleset right after the commit, so the next check must count the
            # rules.
            self._generation = -1

    def is_intact(self, count: Callable[[], Mapping[int, TableSize]]) -> bool:
        """Return whether the nftables table has the expected number of rules and set elements.

        This call blocks. The callback `count` returns the expected sizes by IP family. The table is checked
        only if the kernel's ruleset generation number has changed, which also happens when another program
        changes its own tables.
        """
        netlink = self._socket()
        generation = read_generation(netlink)
        if generation == self._generation:
            return True
        try:
            if not all(self._is_complete(netlink, family, *expected) for family, expected in count().items()):
                return False
        except NetlinkError as error:
            if error.number == errno.ENOENT:
                return False
            raise
        self._generation = generation
        return True

    def _socket(self) -> NetfilterSocket:
        if self._netlink is None:
            self._netlink = NetfilterSocket(buffer=SOCKET_BUFFER_BYTES)
        return self._netlink

    def _is_complete(
        self, netlink: NetfilterSocket, family: int, rules: int, elements: Mapping[str, int]
    ) -> bool:
        if count_rules(netlink, self.table, family=family) != rules:
            return False
        return all(
            count_elements(netlink, self.table, family=family, name=name) == expected
            for name, expected in elements.items()
        )


def read_generation(netlink: NetfilterSocket) -> int:
    """Return the version of the nftables ruleset, which every commit of any program increases."""
    reply = netlink.get("generation", _GET_GENERATION, b"\0\0\0\0")
    return int.from_bytes(attributes(reply, 4).get(1, b""), "big")
