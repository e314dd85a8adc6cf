"""Tests that the MQTT client leaves no socket or task behind, however a connection attempt ends."""

import asyncio
import contextlib
import gc
import socket
import ssl
import struct
import threading

import aiomqtt
import pytest

from edgekube.lib.aio import cancel_and_wait
from edgekube.protocol.mqtt_client import MqttClient
from tests.support.mqtt import MqttLab

ACCEPTED = b"\x20\x03\0\0\0"
NOT_AUTHORIZED = b"\x20\x03\0\x87\0"
CONNECT = b"\x10"
WAIT_SECONDS = 5


@pytest.fixture(autouse=True)
async def no_leftovers():
    """Disable the garbage collector, which would hide a leak, and check for leftover tasks and errors."""
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _loop, context: errors.append(context))
    gc.disable()
    yield
    gc.enable()
    await asyncio.sleep(0.01)
    assert asyncio.all_tasks() == {asyncio.current_task()}
    gc.collect()
    assert not errors


@pytest.fixture
def listener():
    with socket.create_server(("127.0.0.1", 0)) as sock:
        sock.settimeout(WAIT_SECONDS)
        yield sock


@pytest.fixture
def tls(tmp_path):
    """Return the TLS contexts of a client and of a broker whose certificate is valid only for 127.0.0.1."""
    MqttLab(tmp_path).issue("broker", hosts=("127.0.0.1",))
    broker = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    broker.load_cert_chain(tmp_path / "broker.crt", tmp_path / "broker.key")
    return ssl.create_default_context(cafile=tmp_path / "ca.crt"), broker


def create_client(listener, host="127.0.0.1", **options):
    return MqttClient(host, listener.getsockname()[1], protocol=aiomqtt.ProtocolVersion.V5, **options)


async def connect_and_disconnect(client):
    async with client:
        pass


def start(client):
    return asyncio.create_task(connect_and_disconnect(client))


async def accept(listener):
    peer, _address = await asyncio.to_thread(listener.accept)
    peer.settimeout(WAIT_SECONDS)
    return peer


async def receive(peer):
    return await asyncio.to_thread(peer.recv, 4096)


async def read_until_closed(peer):
    """Return the remaining data. Raise TimeoutError if the client keeps the connection open."""
    received = b""
    with contextlib.suppress(ConnectionError, ssl.SSLEOFError):
        while data := await receive(peer):
            received += data
    return received


async def test_client_that_is_canceled_during_the_tcp_handshake_does_not_log_in(listener, monkeypatch):
    has_begun = threading.Event()
    may_connect = threading.Event()
    create_connection = socket.create_connection

    def connect_slowly(*args, **options):
        has_begun.set()
        may_connect.wait(WAIT_SECONDS)
        return create_connection(*args, **options)

    monkeypatch.setattr(socket, "create_connection", connect_slowly)
    task = start(create_client(listener))
    await asyncio.to_thread(has_begun.wait, WAIT_SECONDS)
    await cancel_and_wait(task)
    may_connect.set()
    with await accept(listener) as peer:
        assert await receive(peer) == b""


@pytest.mark.parametrize(("is_canceled", "expected"), [(True, b""), (False, CONNECT)])
async def test_client_logs_in_unless_it_is_canceled_during_the_tls_handshake(
    listener, tls, is_canceled, expected
):
    client_context, broker_context = tls
    broker_context.num_tickets = 0  # The broker must not write to a connection that may be closed.
    task = start(create_client(listener, tls_context=client_context))
    connection = await accept(listener)
    if is_canceled:
        await cancel_and_wait(task)
    with await asyncio.to_thread(broker_context.wrap_socket, connection, server_side=True) as peer:
        assert (await receive(peer))[:1] == expected
        await cancel_and_wait(task)


async def test_client_rejects_a_certificate_for_another_host(listener, tls):
    client_context, broker_context = tls
    task = start(create_client(listener, "localhost", tls_context=client_context))
    with pytest.raises(ssl.SSLError):
        await asyncio.to_thread(broker_context.wrap_socket, await accept(listener), server_side=True)
    with pytest.raises(aiomqtt.MqttError, match="Hostname mismatch"):
        await task


@pytest.mark.parametrize(("answer", "reason"), [(b"", "timed out"), (b"HTTP/", "SSL")])
async def test_client_closes_the_socket_after_a_failed_tls_handshake(listener, tls, answer, reason):
    client = create_client(listener, tls_context=tls[0])
    client._client.connect_timeout = WAIT_SECONDS if answer else 0.2
    task = start(client)
    with await accept(listener) as peer:
        peer.sendall(answer)
        with pytest.raises(aiomqtt.MqttError, match=reason):
            await task
        await read_until_closed(peer)


async def test_client_reports_a_tcp_handshake_that_times_out(listener):
    listener.listen(0)
    client = create_client(listener)
    client._client.connect_timeout = 0.05
    # The first connection fills the accept queue, so the kernel ignores the next one.
    with (
        socket.create_connection(listener.getsockname()),
        pytest.raises(aiomqtt.MqttError, match="timed out"),
    ):
        await connect_and_disconnect(client)


@pytest.mark.parametrize("answer", [None, b"", ACCEPTED, NOT_AUTHORIZED])
async def test_client_closes_the_socket_if_it_is_canceled_while_it_waits_for_connack(listener, answer):
    task = start(create_client(listener))
    with await accept(listener) as peer:
        assert (await receive(peer)).startswith(CONNECT)
        if answer is not None:  # The answer arrives together with the cancellation.
            peer.sendall(answer)
        if answer == b"":
            peer.shutdown(socket.SHUT_WR)
        await cancel_and_wait(task)
        assert task.cancelled()
        await read_until_closed(peer)


@pytest.mark.parametrize(("answer", "reason"), [(b"", "timed out"), (NOT_AUTHORIZED, "Not authorized")])
async def test_client_closes_the_socket_if_the_broker_does_not_accept_it(listener, answer, reason):
    task = start(create_client(listener, timeout=WAIT_SECONDS if answer else 0.05))
    with await accept(listener) as peer:
        await receive(peer)
        peer.sendall(answer)
        with pytest.raises(aiomqtt.MqttError, match=reason):
            await task
        await read_until_closed(peer)


@pytest.mark.parametrize("is_canceled", [True, False])
async def test_client_closes_the_socket_when_it_disconnects(listener, is_canceled):
    async def run():
        async with create_client(listener):
            if is_canceled:
                asyncio.get_running_loop().call_soon(task.cancel)

    task = asyncio.create_task(run())
    with await accept(listener) as peer:
        await receive(peer)
        peer.sendall(ACCEPTED)
        assert await read_until_closed(peer) == b"\xe0\0"  # DISCONNECT
        await asyncio.wait([task])


async def test_client_detects_that_the_broker_closes_the_connection_right_after_connack(listener):
    async def run():
        async with create_client(listener) as client:
            await anext(client.messages)

    task = asyncio.create_task(run())
    with await accept(listener) as peer:
        await receive(peer)
        peer.sendall(ACCEPTED)
    with pytest.raises(aiomqtt.MqttError, match="Disconnected"):
        await asyncio.wait_for(task, WAIT_SECONDS)


@pytest.mark.parametrize("is_reset_first", [False, True])
async def test_tls_alert_after_the_handshake_is_raised_and_not_logged(listener, tls, caplog, is_reset_first):
    """In TLS 1.3, the client has finished its handshake before the broker checks its certificate."""
    client_context, broker_context = tls
    broker_context.verify_mode = ssl.CERT_REQUIRED
    task = start(create_client(listener, tls_context=client_context, timeout=0.2))
    peer = await accept(listener)
    peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    with peer.dup() as same_connection:
        # This call blocks the event loop, so the client cannot send its CONNECT packet yet.
        with pytest.raises(ssl.SSLError):
            broker_context.wrap_socket(peer, server_side=True)
        if is_reset_first:
            same_connection.close()
        with pytest.raises(aiomqtt.MqttError, match="ALERT_CERTIFICATE_REQUIRED"):
            await task
    assert not [record for record in caplog.records if record.name == "mqtt"]


@pytest.mark.parametrize(("method", "response_type"), [("subscribe", b"\x90"), ("unsubscribe", b"\xb0")])
async def test_response_to_a_canceled_request_is_ignored(listener, caplog, method, response_type):
    async def next_response():
        """Read a request, and return the response that accepts it."""
        packet_id = (await loop.sock_recv(broker, 1024))[2:4]
        return response_type + b"\x04" + packet_id + b"\0\0"

    loop = asyncio.get_running_loop()
    listener.setblocking(False)
    client = create_client(listener)
    connecting = asyncio.create_task(client.__aenter__())
    broker, _ = await loop.sock_accept(listener)
    with broker:
        await loop.sock_recv(broker, 1024)
        broker.sendall(ACCEPTED)
        await connecting
        canceled = asyncio.create_task(getattr(client, method)("topic"))
        late = await next_response()
        await cancel_and_wait(canceled)
        awaited = asyncio.create_task(getattr(client, method)("topic"))
        broker.sendall(late + await next_response())
        await awaited
        await client.__aexit__(None, None, None)
    assert "Unexpected message ID" not in caplog.text
