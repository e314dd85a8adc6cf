"""Follows the address that nodes and pods reach the server at, as DHCP changes it."""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from edgekube.api.errors import StatusError
from edgekube.client.base import Unreachable
from edgekube.network.base import HostAddresses
from edgekube.node.status.address import AddressPreference, NodeAddressLoop

log = logging.getLogger(__name__)

RETRY_SECONDS = 5.0
"""Time until a failed `move` is tried again."""


class ServerAddressFollower:
    """Calls `move` with every new address until that succeeds; of several in a row only the last counts."""

    name = "residence"

    def __init__(self, address: str, move: Callable[[str], Awaitable[None]]) -> None:
        self._address = address
        self._move = move
        self._moved = asyncio.Event()

    async def run(self, surroundings: HostAddresses) -> None:
        """Follow the machine's address until cancelled."""
        ipv6 = ":" in self._address
        follow = NodeAddressLoop(
            surroundings, AddressPreference(), self._tell, known=(self._address, ""), ipv6=ipv6
        )
        async with asyncio.TaskGroup() as group:
            group.create_task(follow.run(), name="own-address")
            group.create_task(self._settle(), name="moving")

    def _tell(self, address: str, _other: str) -> None:
        self._address = address
        self._moved.set()

    async def _settle(self) -> None:
        while True:
            await self._moved.wait()
            self._moved.clear()
            try:
                await self._move(self._address)
            except (StatusError, Unreachable) as error:
                log.warning("cannot change the server's address to %s, retrying: %s", self._address, error)
                self._moved.set()
                await asyncio.sleep(RETRY_SECONDS)
