"""Tests that a client certificate stops working when it expires, although TLS has already accepted it."""

import asyncio
import socket
import time
from datetime import UTC, datetime
from urllib.parse import urlsplit

import pytest

from edgekube.client.kubeconfig import ClientConfig
from edgekube.lib import pki
from tests.support.served_api import serving

pytestmark = pytest.mark.attack("user", "keeps using an expired client certificate")


def status_of_request(connection):
    connection.sendall(b"HEAD /api/v1/namespaces HTTP/1.1\r\nHost: localhost\r\n\r\n")
    return int(connection.recv(4096).split()[1])


@pytest.mark.parametrize("days", [366, -2], ids=["expired", "clock set back"])
async def test_certificate_outside_its_validity_is_refused_on_open_connections_and_resumed_sessions(
    schemas, tmp_path, monkeypatch, days
):
    async with serving(schemas, tmp_path) as cluster:
        subject = pki.Subject(name="ann", organizations=("system:masters",))
        pair = pki.issue(cluster.ca, subject, datetime.now(UTC))
        access = ClientConfig(cluster.url, cluster.ca.certificate, certificate=pair.certificate, key=pair.key)
        context = access.ssl_context()

        def connect(session=None):
            plain = socket.create_connection(("127.0.0.1", urlsplit(cluster.url).port), timeout=30)
            return context.wrap_socket(plain, server_hostname="127.0.0.1", session=session)

        def attack():
            with connect() as kept_open:
                assert status_of_request(kept_open) == 200
                later = time.time() + days * 86400
                monkeypatch.setattr(time, "time", lambda: later)
                with connect(kept_open.session) as resumed:
                    assert resumed.session_reused
                    return status_of_request(kept_open), status_of_request(resumed)

        assert await asyncio.to_thread(attack) == (401, 401)
