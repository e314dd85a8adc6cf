"""Tests that the broker for nodes verifies the certificate of every connection."""

import asyncio
import socket
import ssl

import pytest

from edgekube.lib.net.tls import verifying_context
from tests.support.mqtt import ONE, MqttLab

CONNECT = b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x3c\x00\x01x"
ACCEPTED = b"\x20\x02\x00\x00"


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
