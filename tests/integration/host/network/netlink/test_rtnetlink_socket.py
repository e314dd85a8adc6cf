"""Tests the pyroute2 connections, in a separate network namespace."""

from edgekube.host.network.netlink.rtnetlink import Rtnetlink
from tests.support.memory import container_sizes


async def test_acknowledgments_that_no_request_waits_for_are_not_kept(namespace):
    async def entries_after_requests():
        # pyroute2 also remembers the sequence numbers of the last 255 requests.
        for _ in range(10):
            assert (await kernel.find("lo")).loopback
        await kernel.links()
        return container_sizes(kernel, ignored={"_Connection.addr_pool"}).total()

    async with Rtnetlink() as kernel:
        assert await entries_after_requests() == await entries_after_requests()
