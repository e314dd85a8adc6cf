"""Tests that a host that sends packets faster than a node reads them cannot block the node's event loop."""

import asyncio
import socket

import dnslib
import pytest

from edgekube.agent.network.dns.forwarder import Forwarder

pytestmark = pytest.mark.attack("LAN host", "floods a node with packets")


async def test_dns_forwarder_gives_up_after_many_forged_responses():
    with socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as forger:
        forger.bind(("127.0.0.1", 0))

        def guess():
            query, node = forger.recvfrom(512)
            for answer in (*[b"wrong"] * 50, dnslib.DNSRecord.parse(query).reply().pack()):
                forger.sendto(answer, node)

        asyncio.get_running_loop().add_reader(forger, guess)
        answer = await Forwarder([forger.getsockname()]).resolve(
            bytes(dnslib.DNSRecord.question("a.example").pack())
        )
        asyncio.get_running_loop().remove_reader(forger)
    assert answer is None
