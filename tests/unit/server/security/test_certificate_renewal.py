"""Tests that certificates are renewed while the server and the agent are running."""

import asyncio
import ssl
from datetime import UTC, datetime, timedelta

import pytest

from edgekube.agent.joining import node_certificates
from edgekube.config.options import ServerOptions
from edgekube.config.paths import AgentPaths, ServerPaths
from edgekube.lib import pki
from edgekube.lib.filesystem.checked_mirror import write_checked_mirror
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


AHEAD = timedelta(days=400)


def all_certificates_valid(paths, now):
    """Return True if all of the server's certificates are valid at `now`."""
    files = [file.read_bytes() for file in paths.tls.glob("*.crt")]
    return len(files) == 17 and all(pki.not_before(file) <= now < pki.not_after(file) for file in files)


@pytest.mark.parametrize("first", [True, False], ids=["the first start", "a later start"])
def test_certificates_issued_with_the_clock_ahead_are_valid_after_it_is_corrected(tmp_path, first):
    paths = ServerPaths(tmp_path)
    options = ServerOptions(data_dir=tmp_path)
    for now in (NOW + AHEAD,) if first else (NOW, NOW + AHEAD):
        credentials.prepare(options, paths, now=now)
        assert all_certificates_valid(paths, now)
    assert all_certificates_valid(paths, NOW)


def test_certificate_that_is_not_yet_valid_is_renewed(tmp_path):
    paths = ServerPaths(tmp_path)
    options = ServerOptions(data_dir=tmp_path)
    credentials.prepare(options, paths)
    later = pki.new_authority("x", NOW + AHEAD)
    authority = pki.KeyPair.load(paths.tls / "client-ca.crt", paths.tls / "client-ca.key")
    mixed = pki.KeyPair(later.certificate, authority.key)
    pki.issue(mixed, credentials.ADMIN, NOW + AHEAD).save(paths.tls / "admin.crt", paths.tls / "admin.key")
    assert not all_certificates_valid(paths, NOW)
    assert credentials.renew(options, paths, NOW)
    assert all_certificates_valid(paths, NOW)


@pytest.mark.parametrize("off", [AHEAD, -AHEAD])
def test_implausible_clock_prevents_certificate_renewal_and_is_logged(tmp_path, caplog, off):
    paths = ServerPaths(tmp_path)
    options = ServerOptions(data_dir=tmp_path)
    credentials.prepare(options, paths)
    paths.store.touch()
    assert not credentials.renew(options, paths, NOW + off)
    assert f"the clock shows {NOW + off:%Y-%m-%d}" in caplog.text
    assert f"last written at {NOW:%Y-%m-%d}" in caplog.text
    caplog.clear()
    assert credentials.renew(options, paths, NOW + timedelta(days=179)) is False
    assert not caplog.text


def test_certificates_are_renewed_even_if_the_datastore_has_no_writes_for_a_year(tmp_path):
    paths = ServerPaths(tmp_path)
    options = ServerOptions(data_dir=tmp_path)
    credentials.prepare(options, paths)
    paths.store.touch()
    for days in range(0, AHEAD.days, 50):
        credentials.renew(options, paths, NOW + timedelta(days=days))
    assert all_certificates_valid(paths, NOW + AHEAD)


def test_failed_write_postpones_certificate_renewal_without_stopping_the_server(tmp_path, caplog):
    paths = ServerPaths(tmp_path)
    options = ServerOptions(data_dir=tmp_path)
    credentials.prepare(options, paths)
    reloads = []
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    renewal = CertificateRenewal(options, paths, context, lambda: reloads.append(None))
    # The kubeconfig is written last, after all certificates have been replaced.
    paths.kubeconfig.unlink()
    paths.kubeconfig.mkdir()
    renewal.renew_if_due(NOW + AHEAD)
    assert "not renewed" in caplog.text
    paths.kubeconfig.rmdir()
    renewal.renew_if_due(NOW + AHEAD)
    assert len(reloads) == 1


def test_node_certificate_needs_renewal_after_half_of_its_lifetime():
    pair = pki.issue(pki.new_authority("ca", NOW), SUBJECT, NOW)
    half = pki.LEAF_LIFETIME / 2
    assert not node_certificates.is_renewal_due(pair.certificate, NOW + half - timedelta(days=2))
    assert node_certificates.is_renewal_due(pair.certificate, NOW + half + timedelta(days=2))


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
