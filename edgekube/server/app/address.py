"""Track changes of the server's IP address, for example after a new DHCP lease."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path

from edgekube.api.errors import StatusError
from edgekube.api.types import core_v1
from edgekube.client.base import Unreachable
from edgekube.host.network.base import HostAddresses
from edgekube.host.network.node_address import AddressPreference, ClusterHosts, NodeAddressLoop
from edgekube.host.network.own_address import stored_address
from edgekube.lib.filesystem.files import write_changed
from edgekube.lib.net.hosts import is_loopback
from edgekube.lib.supervisor import Component, supervise

log = logging.getLogger(__name__)

RETRY_SECONDS = 5.0
"""The delay before a failed address change is retried."""


class ServerAddressFollower:
    """Calls `move` with the server's new IP address, and retries until the call succeeds.

    If the address changes several times in quick succession, only the latest one is applied.

    Args:
        file: The file that keeps the address for the next start. It is written only after a change.
        nodes: The cache of Node objects.
    """

    def __init__(
        self,
        address: str,
        move: Callable[[str], Awaitable[None]],
        *,
        file: Path,
        nodes: Iterable[core_v1.Node],
    ) -> None:
        self._file = file
        self._nodes = nodes
        self._address = address
        self._move = move
        self._moved = asyncio.Event()

    async def run(self, host: HostAddresses, neighbors: Callable[[], Awaitable[frozenset[str]]]) -> None:
        """Watch the machine's IP address until canceled, and update the server when it changes.

        Args:
            neighbors: Returns the addresses of the hosts that the machine has reached without a router.
        """

        async def cluster() -> ClusterHosts:
            # A subnet alone proves nothing, because another site may use the same one as a local modem.
            listed = {each.address for node in self._nodes for each in node.status.addresses}
            return ClusterHosts(nodes=listed & await neighbors())

        follow = NodeAddressLoop(
            host,
            AddressPreference(),
            self._on_address_change,
            initial=(self._address, ""),
            stored=stored_address(self._file),
            cluster=cluster,
            ipv6=":" in self._address,
        )
        await supervise(Component("watch", follow.run), Component("move", self._apply_changes))

    def _on_address_change(self, address: str, _other: str) -> None:
        self._address = address
        self._moved.set()

    def _store(self, address: str) -> None:
        if is_loopback(address):
            return
        try:
            write_changed(self._file, f"{address}\n".encode())
        except OSError as error:
            log.warning(
                "cannot write %s, so a restart may change the server's address: %s", self._file, error
            )

    async def _apply_changes(self) -> None:
        while True:
            await asyncio.to_thread(self._store, self._address)
            await self._moved.wait()
            address = self._address
            try:
                await self._move(address)
            except (StatusError, Unreachable) as error:
                log.warning("cannot change the server's address to %s, retrying: %s", address, error)
                await asyncio.sleep(RETRY_SECONDS)
            else:
                if address == self._address:
                    self._moved.clear()
