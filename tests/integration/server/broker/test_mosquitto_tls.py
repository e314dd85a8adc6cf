"""Tests the TLS sessions and ciphers of the broker for nodes."""

import asyncio
import os
import signal
import socket
import ssl
from functools import partial

import pytest

from edgekube.lib.net.tls import verifying_context
from edgekube.server.broker.mosquitto import BrokerOptions
from tests.support.ciphers import EITHER_SIDE, created_on
from tests.support.mqtt import ONE, MqttLab

CONNECT = b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x3c\x00\x01x"
ACCEPTED = b"\x20\x02\x00\x00"
PING = b"\xc0\x00"
PONG = b"\xd0\x00"


@pytest.mark.attack("stolen board", "resumes a TLS session to use an expired certificate")
async def test_broker_does_not_resume_tls_sessions(tmp_path):
    lab = MqttLab(tmp_path)
    lab.issue(ONE)
    context = verifying_context(cafile=tmp_path / "ca.crt")
    context.load_cert_chain(tmp_path / f"{ONE}.crt", tmp_path / f"{ONE}.key")

    def connect(session=None):
        with (
            socket.create_connection(("127.0.0.1", lab.port), timeout=30) as plain,
            context.wrap_socket(plain, server_hostname="127.0.0.1", session=session) as tls,
        ):
            tls.sendall(CONNECT)
            assert tls.recv(4) == ACCEPTED
            assert not tls.session_reused
            return tls.session

    await lab.start_broker()
    try:
        await asyncio.to_thread(connect, await asyncio.to_thread(connect))
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        with pytest.raises(ssl.SSLError, match="PROTOCOL_VERSION"):
            await asyncio.to_thread(connect)
    finally:
        await lab.kill_broker()


@pytest.mark.attack("LAN host", "disconnects a node from the broker with a failed TLS handshake")
@pytest.mark.parametrize("request_bytes", [b"", b"GET /"])
async def test_failed_handshake_does_not_disconnect_another_client(tmp_path, request_bytes):
    lab = MqttLab(tmp_path)
    lab.issue(ONE)
    context = verifying_context(cafile=tmp_path / "ca.crt")
    context.load_cert_chain(tmp_path / f"{ONE}.crt", tmp_path / f"{ONE}.key")

    def fail_handshake():
        # The pause makes the request arrive before Mosquitto accepts the connection, as on a busy server.
        os.kill(lab.broker.pid, signal.SIGSTOP)
        with socket.create_connection(("127.0.0.1", lab.port), timeout=30) as scanner:
            scanner.sendall(request_bytes)
            scanner.shutdown(socket.SHUT_WR)
            os.kill(lab.broker.pid, signal.SIGCONT)
            scanner.recv(100)

    def ping_in_two_parts():
        with (
            socket.create_connection(("127.0.0.1", lab.port), timeout=30) as plain,
            context.wrap_socket(plain, server_hostname="127.0.0.1") as tls,
        ):
            tls.sendall(CONNECT)
            assert tls.recv(4) == ACCEPTED
            fail_handshake()
            tls.sendall(PING[:1])
            fail_handshake()  # Afterward, Mosquitto has read the first part.
            tls.sendall(PING[1:])
            return tls.recv(2)

    await lab.start_broker()
    try:
        assert await asyncio.to_thread(ping_in_two_parts) == PONG
    finally:
        await lab.kill_broker()


@EITHER_SIDE
async def test_broker_uses_chacha_if_either_side_lacks_aes(
    tmp_path, monkeypatch, is_client_slow, is_server_slow, expected
):
    monkeypatch.setattr(
        "tests.support.mqtt.BrokerOptions", partial(BrokerOptions, prefers_chacha=is_server_slow)
    )
    lab = MqttLab(tmp_path)
    lab.issue(ONE)
    context = created_on(lambda: verifying_context(cafile=tmp_path / "ca.crt"), is_slow=is_client_slow)
    context.load_cert_chain(tmp_path / f"{ONE}.crt", tmp_path / f"{ONE}.key")
    await lab.start_broker()
    try:
        _, writer = await asyncio.open_connection("127.0.0.1", lab.port, ssl=context)
        assert expected in writer.get_extra_info("cipher")[0]
        writer.transport.abort()
    finally:
        await lab.kill_broker()
