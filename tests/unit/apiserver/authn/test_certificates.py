"""Tests whom a client certificate names, and that it expires although TLS has already accepted it."""

import asyncio
import socket
import time
from datetime import UTC, datetime
from types import SimpleNamespace
from urllib.parse import urlsplit

import aiohttp
import pytest

from edgekube.apiserver.authn.certificates import USER_UID, _user_of
from edgekube.client.kubeconfig import ClientConfig
from edgekube.lib import pki
from tests.support.served_api import serving


def context_with_new_certificate(cluster):
    subject = pki.Subject(name="ann", organizations=("system:masters",))
    pair = pki.issue(cluster.ca, subject, datetime.now(UTC))
    access = ClientConfig(cluster.url, cluster.ca.certificate, certificate=pair.certificate, key=pair.key)
    return access.ssl_context()


def status_of_request(connection):
    connection.sendall(b"HEAD /api/v1/namespaces HTTP/1.1\r\nHost: localhost\r\n\r\n")
    return int(connection.recv(4096).split()[1])


@pytest.mark.attack("user", "keeps using an expired client certificate")
@pytest.mark.parametrize("days", [366, -2], ids=["expired", "clock set back"])
async def test_certificate_outside_its_validity_is_refused_on_open_connections_and_resumed_sessions(
    schemas, tmp_path, monkeypatch, days
):
    async with serving(schemas, tmp_path) as cluster:
        context = context_with_new_certificate(cluster)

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


@pytest.mark.attack("user", "keeps using an expired client certificate")
async def test_watch_is_closed_when_its_client_certificate_expires(schemas, tmp_path, monkeypatch):
    monkeypatch.setattr("edgekube.apiserver.serving.reauthorization.REVIEW_SECONDS", 3600)
    path = "/api/v1/namespaces?watch=1&fieldSelector=metadata.name=new"
    async with serving(schemas, tmp_path) as cluster:
        connector = aiohttp.TCPConnector(ssl=context_with_new_certificate(cluster))
        timeout = aiohttp.ClientTimeout(20)
        async with (
            aiohttp.ClientSession(cluster.url, connector=connector, timeout=timeout) as session,
            session.get(path) as valid,
        ):
            # Only the timer of the second watch sees the later time, so the certificate is still accepted.
            later = SimpleNamespace(time=lambda: time.time() + 366 * 86400)
            monkeypatch.setattr("edgekube.apiserver.serving.reauthorization.time", later, raising=False)
            with pytest.raises((aiohttp.ClientPayloadError, aiohttp.ClientConnectionError)):
                async with session.get(path) as expired:
                    await expired.read()
            async with session.post("/api/v1/namespaces", json={"metadata": {"name": "new"}}) as created:
                assert created.status == 201
            assert b"ADDED" in await valid.content.readline()


def test_subject_needs_a_name_and_only_its_organizations_are_groups():
    _user_of.cache_clear()  # A repeated run must not get the results of the previous one.
    nameless = ((("organizationName", "a"), (USER_UID, "7"), ("organizationalUnitName", "system:masters")),)
    assert _user_of(nameless, 100) is None
    user = _user_of((*nameless, (("commonName", "ann"),)), 100)
    assert (user.name, user.uid, user.groups) == ("ann", "7", ("a", "system:authenticated"))
