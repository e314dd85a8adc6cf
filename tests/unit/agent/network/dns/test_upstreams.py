"""Tests for the DNS ConfigMap and the forwarder, including stale answers when upstream servers fail."""

import asyncio
import struct
from unittest.mock import AsyncMock

import dnslib
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.agent.network.dns.forwarder import Forwarder, randomize_case
from edgekube.agent.network.dns.upstreams import (
    InvalidUpstreamConfig,
    UpstreamConfig,
    Upstreams,
    parse_config,
    parse_server_address,
)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("192.0.2.1", ("192.0.2.1", 53)),
        (" 192.0.2.1:5353 ", ("192.0.2.1", 5353)),
        ("fd00::53", ("fd00::53", 53)),
        ("[fd00::53]:5353", ("fd00::53", 5353)),
        ("[fd00::53]", ("fd00::53", 53)),
    ],
)
def test_dns_server_address_is_parsed_with_optional_port(text, expected):
    assert parse_server_address(text) == expected


@pytest.mark.parametrize(
    "text",
    [
        "",
        "ns.example.org",
        "192.0.2.1:0",
        "192.0.2.1:65536",
        "192.0.2.1:x",
        "[::1]53",
        "[::1",
        "192.0.2.1]:53",
    ],
)
def test_invalid_dns_server_address_is_rejected(text):
    with pytest.raises(InvalidUpstreamConfig):
        parse_server_address(text)


def test_dns_config_map_is_parsed_in_kube_dns_format():
    data = {
        "stubDomains": '{"Acme.local": ["192.0.2.1"], "consul.": ["192.0.2.2:8600", "192.0.2.3"]}',
        "upstreamNameservers": '["192.0.2.9"]',
    }
    assert parse_config(data) == UpstreamConfig(
        {
            ("acme", "local"): (("192.0.2.1", 53),),
            ("consul",): (("192.0.2.2", 8600), ("192.0.2.3", 53)),
        },
        (("192.0.2.9", 53),),
    )
    assert parse_config({}) == UpstreamConfig()


@pytest.mark.parametrize(
    "data",
    [
        {"stubDomains": "{"},
        {"stubDomains": "[]"},
        {"stubDomains": '{"": ["192.0.2.1"]}'},
        {"stubDomains": '{"a..b": ["192.0.2.1"]}'},
        {"stubDomains": '{"a": "192.0.2.1"}'},
        {"upstreamNameservers": "{}"},
        {"upstreamNameservers": "[1]"},
    ],
)
def test_invalid_dns_config_map_is_rejected(data):
    with pytest.raises(InvalidUpstreamConfig):
        parse_config(data)


LABEL = st.text("abcXYZ019-_[@`{", min_size=1, max_size=63)


@given(st.lists(LABEL, max_size=3), st.integers(0, 2**256 - 1))
def test_dns_name_case_randomization_changes_only_letter_case_and_is_reversible(labels, bits):
    name = b"".join(bytes([len(label)]) + label.encode() for label in labels) + b"\0"
    body = struct.pack(">HHHHH", 0x100, 1, 0, 0, 0) + name + b"\0\1\0\1"
    randomized = randomize_case(body, bits)
    assert randomized.lower() == body.lower()
    assert randomized[:10] == body[:10]
    assert randomize_case(randomized, bits) == body


class Selective(asyncio.DatagramProtocol):
    """A fake DNS server that never answers queries for names in dead.example."""

    def connection_made(self, transport):
        self.transport = transport

    def datagram_received(self, data, client):
        query = dnslib.DNSRecord.parse(data)
        if "dead" not in str(query.q.qname).lower():
            self.transport.sendto(query.reply().pack(), client)


def question(name):
    return bytes(dnslib.DNSRecord.question(name).pack())


async def test_dns_timeouts_for_some_names_do_not_block_other_names(monkeypatch):
    monkeypatch.setattr("edgekube.agent.network.dns.forwarder._TIMEOUT_SECONDS", 0.2)
    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_datagram_endpoint(Selective, local_addr=("127.0.0.1", 0))
    forwarder = Forwarder([transport.get_extra_info("sockname")])
    try:
        names = [f"{number}.dead.example" for number in range(4)]
        assert await asyncio.gather(*(forwarder.resolve(question(name)) for name in names)) == [None] * 4
        assert await forwarder.resolve(question("alive.example"))
    finally:
        transport.close()


class Flaky(asyncio.DatagramProtocol):
    """A fake DNS server that answers with a TTL of one second, or with SERVFAIL if `failing` is set."""

    failing = False

    def connection_made(self, transport):
        self.transport = transport

    def datagram_received(self, data, client):
        query = dnslib.DNSRecord.parse(data)
        answer = query.reply()
        if self.failing:
            answer.header.rcode = 2
        else:
            answer.add_answer(*dnslib.RR.fromZone("www.example.org. 1 IN A 192.0.2.7"))
        self.transport.sendto(answer.pack(), client)


async def test_forwarder_serves_stale_dns_answer_when_upstream_fails():
    loop = asyncio.get_running_loop()
    transport, server = await loop.create_datagram_endpoint(Flaky, local_addr=("127.0.0.1", 0))
    forwarder = Forwarder([transport.get_extra_info("sockname")])
    query = bytes(dnslib.DNSRecord.question("www.example.org").pack())
    try:
        assert await forwarder.resolve(query)
        async with asyncio.timeout(20):
            while forwarder.cached_response(query) is not None:
                await asyncio.sleep(0.05)
        server.failing = True
        for request in (query, b"zz" + query[2:]):
            answer = await forwarder.resolve(request)
            assert answer is not None
            assert answer[:2] == request[:2]
            parsed = dnslib.DNSRecord.parse(answer)
            assert [str(record.rdata) for record in parsed.rr] == ["192.0.2.7"]
            assert parsed.rr[0].ttl == 30
        # A name that was never cached gets the upstream server's error.
        other = await forwarder.resolve(bytes(dnslib.DNSRecord.question("no.example.org").pack()))
        assert other is not None
        assert dnslib.DNSRecord.parse(other).header.rcode == 2
    finally:
        transport.close()


async def test_padded_dns_query_is_answered_but_not_cached():
    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_datagram_endpoint(Flaky, local_addr=("127.0.0.1", 0))
    forwarder = Forwarder([transport.get_extra_info("sockname")])
    query = question("www.example.org") + bytes(5000)
    try:
        assert await forwarder.resolve(query)
        assert forwarder.stale(query) is None
    finally:
        transport.close()


async def test_servers_are_probed_and_reported_from_an_unanswered_query_until_they_respond(monkeypatch):
    monkeypatch.setattr(Forwarder, "_exchange", exchange := AsyncMock(return_value=None))
    upstreams = Upstreams([("192.0.2.1", 53)], ())
    assert await upstreams.find_problems() == []
    exchange.assert_not_called()
    await upstreams.forwarder_for(()).resolve(bytes(17))
    (problem,) = await upstreams.find_problems()
    assert "192.0.2.1" in problem.message
    exchange.return_value = bytes(17)
    assert await upstreams.find_problems() == []
