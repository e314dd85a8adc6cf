"""Tests what the WebSocket relay lets a client reach, claim and consume."""

import asyncio
import base64
import contextlib
import socket
from datetime import UTC, datetime
from ipaddress import ip_address, ip_network
from unittest.mock import Mock

import pytest
from wsproto.events import BytesMessage, Pong, TextMessage

from edgekube.apiserver.base.user import User
from edgekube.lib import pki
from edgekube.lib.libc import TCP_NOTSENT_LOWAT
from edgekube.protocol import websocket as framing
from edgekube.server.app import websocket_relay
from edgekube.server.app.signing import board_signer
from tests.support.websockets import EchoRelay, copy, echo_relay, echoes


@pytest.mark.parametrize(
    ("header", "client"),
    [
        ("192.168.1.7, 203.0.113.1", "203.0.113.1"),
        ("192.168.1.7,203.0.113.1, 10.0.0.2", "203.0.113.1"),
        ("10.0.0.2, ::ffff:203.0.113.1", "203.0.113.1"),
        ("192.168.1.7, unknown", ""),
    ],
)
def test_forged_entries_of_x_forwarded_for_are_ignored(header, client):
    assert websocket_relay.client_address(header, ["10.0.0.0/24"]) == client


async def test_relay_requires_a_known_target_a_known_proxy_and_a_client_address():
    async with echo_relay() as relay:
        assert (await relay.open("203.0.113.1", target="/127.0.0.1:22"))[1].status_code == 404
        assert (await relay.open(""))[1].status_code == 428
        assert (await relay.open("203.0.113.1", node=None))[1].status_code == 428
        with pytest.raises(ConnectionError):
            await relay.open("203.0.113.1", proxy="127.0.0.2")
        with contextlib.suppress(ConnectionError):  # The unread rest of the request causes a reset.
            assert (await relay.open("203.0.113.1", target=f"/{'x' * 100_000}/broker"))[1].status_code == 426
        assert not relay.sources
        assert await echoes((await relay.open("203.0.113.1", target="/prefix/broker"))[0])


async def test_each_client_network_has_its_own_source_address():
    clients = ["2001:db8::1", "2001:db8::2", "192.168.1.7", "127.0.0.1"]
    async with echo_relay() as relay:
        for client in clients:
            assert await echoes((await relay.open(client, target="/api"))[0])
        assert [relay.clients[each] for each in relay.sources] == clients
    addresses = [ip_address(address) for address, _ in relay.sources]
    assert addresses[0] == addresses[1]
    assert len(set(addresses)) == 3
    assert all(each in ip_network("127.128.0.0/9") for each in addresses)
    assert not relay.clients


async def test_flood_from_many_addresses_is_bounded_and_displaces_no_node(monkeypatch):
    monkeypatch.setattr(websocket_relay, "MAX_PENDING", 4)
    async with echo_relay() as relay:
        node, _ = await relay.open("203.0.113.1", node="a")
        for _ in range(10):
            assert await echoes(node)
        reconnecting, _ = await relay.open("203.0.113.1", node="a")
        flood = [(await relay.open(f"198.51.100.{number}"))[0] for number in range(12)]
        assert sum([await echoes(each) for each in flood]) == 4
        assert await echoes(node)
        assert await echoes(reconnecting)


async def test_idle_connection_has_heartbeats_and_passes_on_the_end_of_the_stream(monkeypatch):
    monkeypatch.setattr(framing, "HEARTBEAT_SECONDS", 0.01)
    async with echo_relay() as relay:
        websocket, _ = await relay.open("203.0.113.1")
        assert await websocket.receive() == Pong()
        await websocket.send(TextMessage("end"))
        while (event := await websocket.receive()) == Pong():
            pass
        assert isinstance(event, TextMessage)


@pytest.mark.parametrize("frame", [Pong(), BytesMessage(b"x")])
async def test_flood_of_tiny_frames_ends_the_connection(frame):
    async with echo_relay() as relay:

        async def receive_echo_after(*frames):
            websocket, _ = await relay.open("203.0.113.1")
            for each in (*frames, BytesMessage(b".")):
                await websocket.send(each)
            while b"." not in (await websocket.receive()).data:
                pass

        await receive_echo_after(*[frame, BytesMessage(bytes(100))] * 300)
        with pytest.raises(ConnectionError):
            await receive_echo_after(*[frame] * 300)


async def test_displaced_client_loses_its_upstream_connection_while_the_relay_is_blocked(monkeypatch):
    monkeypatch.setattr(websocket_relay, "MAX_ADMITTED", 1)
    monkeypatch.setattr(framing.WebSocket, "carry", lambda *_args, **_kwargs: asyncio.Future())
    async with echo_relay() as relay:
        for number in range(10):
            await relay.open(f"203.0.113.{number}", target="/api")
        assert "203.0.113.0" not in relay.clients.values()
        assert "203.0.113.9" in relay.clients.values()


async def test_api_connections_do_not_displace_a_node_from_the_broker(monkeypatch):
    monkeypatch.setattr(websocket_relay, "MAX_ADMITTED", 4)
    async with echo_relay() as relay:
        node, _ = await relay.open("203.0.113.1", node="a")
        for _ in range(10):
            assert await echoes(node)
        flood = [(await relay.open(f"198.51.100.{number}", target="/api"))[0] for number in range(12)]
        assert not await echoes(flood[0])
        assert await echoes(node)


def test_client_address_may_have_a_port():
    assert websocket_relay.client_address("203.0.113.1:50000", []) == "203.0.113.1"
    assert websocket_relay.client_address("[2001:db8::1]:50000", []) == "2001:db8::1"
    assert websocket_relay.client_address("2001:db8::1:80", []) == "2001:db8::1:80"


async def test_request_without_upgrade_headers_gets_its_own_status():
    async with echo_relay() as relay:
        reader, writer = await asyncio.open_connection("127.0.0.1", relay.port)
        with contextlib.closing(writer):
            writer.write(b"GET /api HTTP/1.0\r\nHost: example.com\r\nConnection: close\r\n\r\n")
            assert (await reader.read()).startswith(b"HTTP/1.1 426 ")


async def test_client_that_does_not_read_holds_little_data_and_is_dropped(monkeypatch):
    total = asyncio.Future()

    async def send_until_closed(_relay, _reader, writer):
        writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, 1)
        sent = 0
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while sent < 64 << 20:
                writer.write(bytes(1 << 14))
                await writer.drain()
                sent += 1 << 14
        total.set_result(sent)

    monkeypatch.setattr(websocket_relay, "STALL_SECONDS", 0.2)
    monkeypatch.setattr(EchoRelay, "echo", send_until_closed)
    async with echo_relay() as relay, asyncio.timeout(20):
        await relay.open("203.0.113.1", target="/api")
        # This includes the buffers of the client and of the target.
        assert 0 < await total < 2 << 20


@pytest.mark.parametrize("target", ["/broker", "/api"])
@pytest.mark.parametrize("thief", ["", "stolen"], ids=["no proof", "stolen board"])
@pytest.mark.parametrize("attacker", ["198.51.100.{}", "203.0.113.1"], ids=["many networks", "same network"])
async def test_flood_does_not_displace_the_first_handshake_of_a_node(monkeypatch, attacker, thief, target):
    for limit in ("MAX_PENDING", "MAX_ADMITTED", "MAX_PER_NODE"):
        monkeypatch.setattr(websocket_relay, limit, 4)
    async with echo_relay() as relay:
        node, _ = await relay.open("203.0.113.1", target=target, node="a")
        flood = [
            (await relay.open(attacker.format(each), target=target, node=thief))[0] for each in range(12)
        ]
        assert await echoes(node)
        assert sum([await echoes(each) for each in flood]) == 4
    own, *others = (address for address, _ in relay.sources)
    assert own not in others


async def test_flood_does_not_displace_a_connection_whose_request_is_late(monkeypatch):
    monkeypatch.setattr(websocket_relay, "MAX_PENDING", 4)
    async with echo_relay() as relay:
        reader, writer = await asyncio.open_connection("127.0.0.1", relay.port)
        with contextlib.closing(writer):
            for number in range(12):
                await relay.open(f"198.51.100.{number}")
            writer.write(b"GET /api HTTP/1.0\r\n\r\n")
            assert (await reader.read()).startswith(b"HTTP/1.1 426 ")


@pytest.mark.parametrize("thief", ["", "stolen"], ids=["no proof", "stolen board"])
async def test_flood_does_not_displace_a_node_inside_the_api_server(monkeypatch, thief):
    transports = []

    async def count_and_echo(relay, reader, writer):
        transports.append(writer.transport)
        relay.api_limits.accepted(writer.get_extra_info("socket"), writer.get_extra_info("peername"))
        await copy(reader, writer)

    monkeypatch.setattr(EchoRelay, "echo", count_and_echo)
    async with echo_relay() as relay:
        node, _ = await relay.open("203.0.113.1", target="/api", node="a")
        flood = [(await relay.open(f"198.51.100.{each}", target="/api", node=thief))[0] for each in range(12)]
        assert not await echoes(flood[0])
        assert await echoes(node)
        relay.api_limits.authenticated(transports[0], User("system:node:a", ()))
        relay.api_limits.users.close_all("system:node:a")
        assert not await echoes(node)
    assert not relay.api_limits.relayed_nodes


def test_only_the_api_certificate_of_a_registered_node_proves_membership():
    long_ago = datetime(2020, 1, 1, tzinfo=UTC)
    client, broker, rotated = (pki.new_authority("ca", long_ago) for _ in range(3))
    request = pki.request(pki.new_key(), pki.Subject(name="pi"))
    both = board_signer(Mock(client=client, broker=broker))("pi", "a1", request)
    for_api = pki.first_certificate(both)

    def node_of(certificate, *, authorities=(rotated, client), nodes=("a1",)):
        return websocket_relay.proven_node(base64.b64encode(certificate), authorities, nodes=nodes)

    assert node_of(for_api) == "a1"
    assert node_of(pki.issue(client, pki.Subject(name="expired", uid="a1"), long_ago).certificate) == "a1"
    assert not node_of(for_api, nodes=("b2",))
    assert not node_of(for_api, authorities=(rotated,))
    assert not node_of(both.removeprefix(for_api))
    assert not node_of(pki.issue(client, pki.Subject(name="a1"), long_ago).certificate)
    for malformed in (b"", b"x", b"\xff", b"eHh4"):
        assert not websocket_relay.proven_node(malformed, (client,), nodes=("a1",))
