"""Tests how the WebSocket forwarder fails. tests/system/network/test_port_443.py uses real proxies."""

import asyncio
import contextlib
import os
import socket
from functools import partial
from unittest.mock import AsyncMock, MagicMock, Mock

import aiomqtt
import pytest
from wsproto import ConnectionType, WSConnection
from wsproto.events import AcceptConnection

from edgekube.agent.app import websocket_forwarder
from edgekube.agent.app.websocket_forwarder import WebSocketForwarder
from edgekube.api.edge.reserved_ports import FORWARDED_BROKER, FORWARDING_SECONDS
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.filesystem.checked import write_checked_mirror
from edgekube.protocol.failover import probe
from edgekube.protocol.mqtt_client import MqttClient
from tests.support.ports import free_port


async def refuse(reader, writer):
    with contextlib.closing(writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 407 Denied\r\nContent-Length: 0\r\n\r\n")


@pytest.mark.parametrize(
    ("password", "expected"),
    [
        ("hunter2", "the proxy 127.0.0.1 refused the connection: HTTP 407"),
        ("hunter2/x", "Percent-encode"),
        ("x@hunter2#x", "Percent-encode"),
    ],
)
async def test_failure_is_reported_without_the_password_and_fails_the_probe(password, expected):
    reports = asyncio.Queue()
    report = partial(asyncio.get_running_loop().call_soon_threadsafe, reports.put_nowait)
    port = free_port()
    async with await asyncio.start_server(refuse, "127.0.0.1", 0) as proxy:
        environment = {"HTTPS_PROXY": f"http://shop:{password}@127.0.0.1:{proxy.sockets[0].getsockname()[1]}"}
        forwarder = WebSocketForwarder("wss://cluster.invalid", environment, report=report)
        with forwarder.forwarding("127.0.0.1", {port: "broker"}):
            probing = asyncio.create_task(probe(("mqtts", "127.0.0.1", port)))
            (problem,) = await reports.get()
            succeeded, _ = await asyncio.wait([probing], timeout=0.05)
            await cancel_and_wait(probing)
    assert not succeeded
    assert expected in problem.message
    assert "hunter2" not in problem.message
    assert "HTTPS_PROXY" in problem.remedy


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can create a socket for another user")
async def test_user_with_many_connections_and_addresses_displaces_only_its_own(monkeypatch):
    monkeypatch.setattr(websocket_forwarder, "MAX_CLIENTS", 4)
    loop = asyncio.get_running_loop()
    attempts = asyncio.Queue()
    port = free_port()

    async def connect(user, address):
        """Return the forwarder's connection to the proxy for a new local connection."""
        sock = stack.enter_context(socket.socket())
        sock.settimeout(0)
        os.fchown(sock.fileno(), user, -1)
        sock.bind((address, 0))
        await loop.sock_connect(sock, ("127.0.0.1", port))
        reader, writer = await attempts.get()
        stack.callback(writer.close)
        await reader.readuntil(b"\r\n\r\n")
        return reader

    proxy = await asyncio.start_server(lambda *streams: attempts.put_nowait(streams), "127.0.0.1", 0)
    environment = {"HTTPS_PROXY": f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"}
    forwarder = WebSocketForwarder("wss://cluster.invalid", environment, report=lambda _problems: None)
    async with proxy, asyncio.timeout(10), contextlib.AsyncExitStack() as stack:
        stack.enter_context(forwarder.forwarding("127.0.0.1", {port: "broker"}))
        before = await connect(0, "127.0.0.1")
        flood = [await connect(1000, f"127.0.0.{number}") for number in range(1, 11)]
        after = await connect(0, "127.0.0.1")
        assert [await each.read() for each in flood[:-2]] == [b""] * 8
        assert not any(each.at_eof() for each in (before, after, *flood[-2:]))


@pytest.mark.parametrize("port", [FORWARDED_BROKER, 8883])
async def test_mqtt_handshake_waits_until_the_forwarder_has_connected(monkeypatch, port):
    """A nameserver that does not respond delays the forwarder by as much as paho's own limit."""
    sock = Mock()
    monkeypatch.setattr(socket, "create_connection", Mock(return_value=sock))
    with pytest.raises(aiomqtt.MqttError):
        async with MqttClient("127.0.0.1", port, tls_context=Mock(wrap_socket=Mock(side_effect=OSError))):
            pass
    assert (sock.settimeout.call_args.args[0] > FORWARDING_SECONDS) == (port == FORWARDED_BROKER)


async def test_offline_node_has_a_problem_even_if_its_websockets_open(monkeypatch):
    monkeypatch.setattr(websocket_forwarder, "WebSocketForwarder", forwarder := MagicMock())
    monkeypatch.setattr(websocket_forwarder, "keep_reporting", reporting := AsyncMock())
    is_connected = Mock(side_effect=[False, True])
    await websocket_forwarder.keep_forwarding(
        "wss://hq", certificate=None, address_for_pods="", is_connected=is_connected
    )
    forwarder.call_args.kwargs["report"]([])
    (find,) = reporting.call_args.args
    assert [len(find()), len(find())] == [1, 0]


def test_forwarder_queues_little_data_for_a_slow_uplink(monkeypatch):
    monkeypatch.setattr(websocket_forwarder, "unverified_context", lambda: None)
    port = free_port()
    with contextlib.ExitStack() as stack:
        relay = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        forwarder = WebSocketForwarder(f"wss://127.0.0.1:{relay.getsockname()[1]}", {}, report=Mock())
        stack.enter_context(forwarder.forwarding("127.0.0.1", {port: "api"}))
        client = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
        uplink = stack.enter_context(relay.accept()[0])
        handshake = WSConnection(ConnectionType.SERVER)
        handshake.receive_data(uplink.recv(4096))
        uplink.sendall(handshake.send(AcceptConnection()))
        client.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 64 << 10)
        client.settimeout(0.5)
        with pytest.raises(TimeoutError):
            client.sendall(bytes(1 << 20))


def test_only_the_user_of_the_agent_sends_the_current_proof(monkeypatch, tmp_path):
    monkeypatch.setattr(websocket_forwarder, "unverified_context", lambda: None)
    certificate = tmp_path / "tls" / "client.crt"
    certificate.parent.mkdir()
    port = free_port()

    def next_request():
        with socket.create_connection(("127.0.0.1", port)), relay.accept()[0] as uplink:
            return uplink.recv(4096)

    with socket.create_server(("127.0.0.1", 0)) as relay:
        forwarder = WebSocketForwarder(f"wss://127.0.0.1:{relay.getsockname()[1]}", {}, report=Mock())
        with forwarder.forwarding("127.0.0.1", {port: "api"}, certificate=certificate):
            assert b"edgekube-node: none\r\n" in next_request()
            certificate.write_bytes(b"damaged")
            assert b"edgekube-node: none\r\n" in next_request()
            write_checked_mirror(certificate, b"xx\n")
            assert b"edgekube-node: eHgK\r\n" in next_request()
            for user in (os.geteuid() + 1, None):
                monkeypatch.setattr(websocket_forwarder, "peer_user", Mock(return_value=user))
                assert b"edgekube-node: none\r\n" in next_request()
