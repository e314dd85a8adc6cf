"""Tests of edgekube.agent.network.relays.relay, with real sockets on the loopback interface."""

import asyncio
import contextlib
import socket
from unittest.mock import AsyncMock

import pytest

from edgekube.agent.network.relays.relay import PortRelays, connect_socket, relay_tcp, relay_udp
from edgekube.lib.aio import cancel_and_wait
from tests.support.loops import breakable_loops
from tests.support.waiting import until


def bound_socket(kind):
    sock = socket.socket(type=kind)
    sock.bind(("127.0.0.1", 0))
    sock.setblocking(False)
    return sock


@contextlib.asynccontextmanager
async def running_relay(kind, upstream, *, max_clients):
    """Provide the address of a relay to `upstream`, and the list of the upstream sockets that it opens."""
    opened = []

    async def connect():
        opened.append(socket.socket(type=kind))
        return await connect_socket(opened[-1], upstream, timeout_seconds=60)

    with bound_socket(kind) as listener:
        if kind == socket.SOCK_STREAM:
            listener.listen()
        relay = relay_tcp if kind == socket.SOCK_STREAM else relay_udp
        task = asyncio.create_task(relay(listener, connect, max_clients=max_clients))
        try:
            yield listener.getsockname(), opened
        finally:
            await cancel_and_wait(task)
    assert all(each.fileno() == -1 for each in opened)


async def send_and_read_reply(address, data):
    reader, writer = await asyncio.open_connection(*address)
    with contextlib.closing(writer):
        writer.write(data)
        writer.write_eof()
        return await reader.read()


async def test_tcp_relay_forwards_reply_after_half_close_and_serves_waiting_clients():
    async def reverse(reader, writer):
        with contextlib.closing(writer):
            writer.write((await reader.read())[::-1])
            await writer.drain()

    requests = [b"abc", bytes(range(256)) * 4096, b"xyz"]
    async with (
        await asyncio.start_server(reverse, "127.0.0.1", 0) as server,
        running_relay(socket.SOCK_STREAM, server.sockets[0].getsockname(), max_clients=1) as (address, _),
    ):
        replies = await asyncio.gather(*(send_and_read_reply(address, data) for data in requests))
    assert replies == [data[::-1] for data in requests]


async def test_tcp_relay_closes_client_connection_when_upstream_refuses():
    with bound_socket(socket.SOCK_STREAM) as not_listening:
        async with running_relay(socket.SOCK_STREAM, not_listening.getsockname(), max_clients=1) as (
            address,
            _,
        ):
            for _ in range(2):
                reader, writer = await asyncio.open_connection(*address)
                with contextlib.closing(writer):
                    assert await reader.read() == b""


@pytest.mark.parametrize(("max_clients", "expected_sockets"), [(2, 2), (1, 3)])
async def test_udp_relay_returns_each_reply_to_the_right_client_within_its_client_limit(
    max_clients, expected_sockets
):
    loop = asyncio.get_running_loop()
    with (
        bound_socket(socket.SOCK_DGRAM) as server,
        bound_socket(socket.SOCK_DGRAM) as first,
        bound_socket(socket.SOCK_DGRAM) as second,
    ):
        async with running_relay(socket.SOCK_DGRAM, server.getsockname(), max_clients=max_clients) as (
            address,
            opened,
        ):
            for client, data in ((first, b"a"), (second, b"b"), (first, b"c")):
                client.sendto(data, address)
                request, source = await loop.sock_recvfrom(server, 10)
                server.sendto(request.upper(), source)
                assert await loop.sock_recvfrom(client, 10) == (data.upper(), address)
            assert len(opened) == expected_sockets


async def test_port_relay_forwards_traffic_from_a_listening_socket_until_it_is_stopped():
    async def greet(_reader, writer):
        writer.write(b"hello")
        writer.close()

    async with await asyncio.start_server(greet, "127.0.0.1", 0) as upstream:
        targets = {"web": upstream.sockets[0].getsockname()}
        relays = PortRelays(
            lambda key: connect_socket(socket.socket(), targets[key], timeout_seconds=10), max_clients=2
        )
        listener = socket.create_server(("127.0.0.1", 0))
        address = listener.getsockname()
        async with relays.running():
            relays.start("web", listener)
            reader, writer = await asyncio.open_connection(*address)
            assert await reader.read() == b"hello"
            writer.close()

            await relays.stop("web")
            assert not relays.ports
            with pytest.raises(ConnectionRefusedError):
                await asyncio.open_connection(*address)


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
async def test_port_relay_accepts_clients_after_its_loop_has_failed(kind):
    connect = AsyncMock(side_effect=ConnectionRefusedError)
    relays = PortRelays(connect, max_clients=1)
    with breakable_loops() as supervisor, bound_socket(kind) as listener, socket.socket(type=kind) as client:
        if kind == socket.SOCK_STREAM:
            listener.listen()
        async with relays.running():
            relays.start("web", listener)
            await supervisor.cancel_and_crash(f"port-{listener.getsockname()[1]}")
            client.connect(listener.getsockname())
            client.send(b"hello")
            await until(lambda: connect.await_count)
            await relays.stop("web")
