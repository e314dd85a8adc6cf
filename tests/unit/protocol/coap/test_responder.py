"""Tests that discovery answers only the LAN, and only at a limited rate."""

from ipaddress import ip_interface
from unittest.mock import Mock

import aiocoap
import pytest

from edgekube.protocol.coap import protocol
from edgekube.protocol.coap.responder import JoinResponder


@pytest.mark.looptime
@pytest.mark.parametrize(("source", "responses"), [("192.168.1.7", 20), ("fe80::1", 20), ("192.0.2.7", 0)])
async def test_responder_cannot_flood_another_host(source, responses):
    search = aiocoap.Message(code=aiocoap.GET, uri_path=protocol.CORE_PATH)
    search.mtype = aiocoap.NON
    search.mid = 1
    sock = Mock(recvfrom=lambda _size: (search.encode(), (source, 5683)))
    responder = JoinResponder(
        lambda: protocol.ServerOffer("home", "0" * 64, "https://192.168.1.2:6443"), None
    )
    responder._interfaces = {1: [ip_interface("192.168.1.2/24")], 2: [ip_interface("192.0.2.2/24")]}
    for _ in range(30):
        responder._receive(sock, 1)
    assert sock.sendto.call_count == responses
