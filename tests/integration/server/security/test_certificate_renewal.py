"""Tests the renewal of certificates with a real broker and a real join process."""

import asyncio
import ssl
from datetime import UTC, datetime

import pytest

from edgekube.agent.joining import node_certificates
from edgekube.config.options import ServerOptions
from edgekube.config.paths import AgentPaths, ServerPaths
from edgekube.lib import pki
from edgekube.lib.filesystem.checked import write_checked_mirror
from edgekube.server.broker.mosquitto import Broker, BrokerOptions
from edgekube.server.security import credentials
from edgekube.server.security.certificate_renewal import CertificateRenewal, load_server_certificate
from tests.support.ports import free_port

NOW = datetime.now(UTC)
SUBJECT = pki.Subject(name="n1")


async def served_certificate(port, paths, authority):
    """Return the certificate that the port presents to a new client."""
    context = ssl.create_default_context(cafile=str(paths.tls / f"{authority}.crt"))
    context.load_cert_chain(paths.tls / "hub.crt", paths.tls / "hub.key")
    _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    seen = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    writer.close()
    return ssl.DER_cert_to_PEM_cert(seen).strip()


@pytest.fixture
async def server(tmp_path):
    """Start a broker and a TLS port that stands in for the API server, both with old certificates.

    Yields:
        The CertificateRenewal, the server's paths, the API port and the broker port.
    """
    paths = ServerPaths(tmp_path)
    port = free_port()
    options = ServerOptions(data_dir=tmp_path)
    credentials.prepare(options, paths)
    tls = paths.tls
    for stem in ("apiserver", "broker"):
        (tls / f"{stem}.crt").unlink()
    assert credentials.renew(options, paths, NOW - pki.LEAF_LIFETIME * 0.6), (
        "the backdated certificates should have been issued"
    )
    broker = Broker(
        BrokerOptions(
            directory=paths.broker,
            cluster="c",
            port=port,
            bind=("127.0.0.1",),
            authority=tls / "broker-ca.crt",
            certificate=tls / "broker.crt",
            key=tls / "broker.key",
        )
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    load_server_certificate(context, paths)
    api = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=context)
    broker.set_boards({}, pki.KeyPair.load(tls / "broker-ca.crt", tls / "broker-ca.key"))
    running = asyncio.create_task(broker.run())
    await broker.up.wait()
    yield (
        CertificateRenewal(options, paths, context, broker.reload),
        paths,
        api.sockets[0].getsockname()[1],
        port,
    )
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    api.close()


async def test_api_server_and_broker_serve_renewed_certificates_without_a_restart(server):
    renewal, paths, api, broker = server

    def files():
        return [(paths.tls / f"{stem}.crt").read_text().strip() for stem in ("apiserver", "broker")]

    first = files()
    renewal.renew_if_due(NOW - pki.LEAF_LIFETIME * 0.2)
    assert (
        files()
        == first
        == [
            await served_certificate(api, paths, "server-ca"),
            await served_certificate(broker, paths, "broker-ca"),
        ]
    )
    renewal.renew_if_due(NOW)
    second = files()
    assert not set(second) & set(first)
    assert await served_certificate(api, paths, "server-ca") == second[0]
    async with asyncio.timeout(10):
        while await served_certificate(broker, paths, "broker-ca") != second[1]:
            await asyncio.sleep(0.02)


async def test_node_certificate_renewal_keeps_the_existing_key(tmp_path):
    authority = pki.new_authority("ca", NOW)
    paths = AgentPaths(tmp_path)
    pair = pki.issue(authority, SUBJECT, NOW)
    write_checked_mirror(paths.broker_certificate, pair.certificate)
    write_checked_mirror(paths.key, pair.key)
    before = paths.broker_certificate.read_bytes()
    key = paths.key.read_bytes()

    class Link:
        async def certificate(self, request):
            return 2 * pki.sign_request(authority, request, SUBJECT, NOW)

    await node_certificates.renew(Link(), paths)
    after = paths.broker_certificate.read_bytes()
    assert after != before
    assert paths.api_certificate.read_bytes() == after
    assert paths.key.read_bytes() == key
    ssl.create_default_context().load_cert_chain(paths.broker_certificate, paths.key)
    assert pki.is_issued_by(after, authority.certificate)
