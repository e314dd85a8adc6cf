"""Track changes of the server's IP address, for example after a new DHCP lease."""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from edgekube.api.errors import StatusError
from edgekube.client.base import Unreachable
from edgekube.host.network.base import HostAddresses
from edgekube.host.network.node_address import AddressPreference, NodeAddressLoop
from edgekube.lib.supervisor import Component, supervise

log = logging.getLogger(__name__)

RETRY_SECONDS = 5.0
"""The delay before a failed address change is retried."""


class ServerAddressFollower:
    """Calls `move` with the server's new IP address, and retries until the call succeeds.

    If the address changes several times in quick succession, only the latest one is applied.
    """

    def __init__(self, address: str, move: Callable[[str], Awaitable[None]]) -> None:
        self._address = address
        self._move = move
        self._moved = asyncio.Event()

    async def run(self, host: HostAddresses) -> None:
        """Watch the machine's IP address until canceled, and update the server when it changes."""
        ipv6 = ":" in self._address
        follow = NodeAddressLoop(
            host, AddressPreference(), self._on_address_change, initial=(self._address, ""), ipv6=ipv6
        )
        await supervise(Component("watch", follow.run), Component("move", self._apply_changes))

    def _on_address_change(self, address: str, _other: str) -> None:
        self._address = address
        self._moved.set()

    async def _apply_changes(self) -> None:
        while True:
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
