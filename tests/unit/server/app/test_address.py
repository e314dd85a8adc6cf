"""Tests that a server without a configured address follows the address of its machine."""

import asyncio

from edgekube.api.errors import ServiceUnavailable
from edgekube.host.network.base import NodeAddress
from edgekube.server.app import address as server_address
from edgekube.server.app.address import ServerAddressFollower
from edgekube.testing.network import MemoryHostAddresses


async def test_failed_switch_to_a_new_server_ip_is_retried_with_the_newest_address(monkeypatch, tmp_path):
    monkeypatch.setattr(server_address, "RETRY_SECONDS", 0.01)
    host_addresses = MemoryHostAddresses([NodeAddress("eth0", "10.0.0.2")])
    moves = []

    async def move(address):
        moves.append(address)
        if len(moves) == 1:
            host_addresses.set([NodeAddress("eth0", "10.0.0.3")])
        if len(moves) < 3:
            raise ServiceUnavailable("the store does not answer")

    async def neighbors():
        return frozenset()

    follower = ServerAddressFollower("10.0.0.1", move, file=tmp_path / "address", nodes=())
    running = asyncio.create_task(follower.run(host_addresses, neighbors))
    async with asyncio.timeout(10):
        while moves[-1:] != ["10.0.0.3"]:
            await asyncio.sleep(0.01)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    assert moves[0] == "10.0.0.2"
