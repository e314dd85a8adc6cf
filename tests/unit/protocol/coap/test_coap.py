"""Tests for CoAP server discovery and message decoding.

Discovery runs in its own network namespace. tests/system/security/test_joining.py tests it on whole LANs.
"""

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.lib.rate_limit import SourceRateLimit, TokenBucket
from edgekube.protocol.coap import protocol, search
from edgekube.protocol.coap.protocol import ServerOffer, decode_message

OFFER = ServerOffer("home", "ab" * 32, "https://[fd00::1]:6443")


def test_offer_lists_the_cas_that_rotations_have_replaced():
    offer = ServerOffer.decode(ServerOffer("home", "a" * 64, OFFER.url, ("b" * 64, "c" * 64)).encode())
    assert [offer.lists(digit * 64) for digit in "abcd"] == [True, True, True, False]
    assert not ServerOffer.decode(OFFER.encode()).lists("b" * 64)


def test_server_discovery_response_round_trips_and_invalid_urls_are_rejected():
    assert ServerOffer.decode(b"</other>;obs," + OFFER.encode()) == OFFER
    assert ServerOffer.decode(OFFER.encode().replace(b"6443", b"6443/\x1b")) is None
    assert ServerOffer.decode(b"<   >," + OFFER.encode()) is None


@given(st.binary(max_size=40), st.integers(0, 150))
def test_coap_decoders_accept_arbitrary_bytes_without_raising(junk, at):
    decode_message(b"\x50\x01\x00\x01" + junk)
    ServerOffer.decode(OFFER.encode()[:at] + junk)


def test_one_coap_client_cannot_use_up_the_shared_rate_limit():
    limit = SourceRateLimit(each=TokenBucket(1, 3), total=TokenBucket(2, 5))
    assert [sum(limit.take(source, 0) for _ in range(100)) for source in "abc"] == [3, 2, 0]
    assert sum(limit.take("a", 2) for _ in range(100)) == 2


@pytest.mark.attack("LAN host", "fills the server's memory or logs without credentials")
@pytest.mark.parametrize(
    "options", [b"\x10" * 301, b"\xe0\x12\x34", b"\xc3abc", b"\xd3\x04abc"], ids=range(4)
)
def test_coap_decoder_rejects_options_that_aiocoap_would_cache_forever(options):
    assert decode_message(b"\x51\x01idt" + options) is None
    assert decode_message(b"\x51\x01idt\xc1\x32\xff" + options).payload == options


@pytest.mark.attack("LAN host", "fills the server's memory or logs without credentials")
def test_coap_client_ignores_response_with_unknown_option(monkeypatch):
    with socket.socket(type=socket.SOCK_DGRAM) as server, ThreadPoolExecutor() as pool:
        server.bind(("127.0.0.1", 0))
        server.settimeout(20)
        monkeypatch.setattr(protocol, "PORT", server.getsockname()[1])
        answer = pool.submit(search.post_application, "127.0.0.1", b"{}")
        request, client_address = server.recvfrom(2000)
        for rest in (b"\xe0\x12\x35\xffodd option", b"\xffplain"):
            server.sendto(b"\x68\x41" + request[2:12] + rest, client_address)
        assert answer.result() == (201, b"plain")
