"""Certificates are renewed while server and node run."""

import asyncio
import ssl
from datetime import UTC, datetime, timedelta

import pytest

from edgekube.broker.mosquitto import Broker, BrokerOptions
from edgekube.config.options import ServerOptions
from edgekube.config.paths import AgentPaths, ServerPaths
from edgekube.lib import pki
from edgekube.security import credentials
from edgekube.security import node_certificates as nodecertificate
from edgekube.security.certificate_renewal import CertificateRenewal, serve_with
from tests.support.ports import free_port

NOW = datetime.now(UTC)
SUBJECT = pki.Subject(name="n1")


async def shown(port, paths, authority):
    """Return the certificate that a new client of a port sees."""
    context = ssl.create_default_context(cafile=str(paths.tls / f"{authority}.crt"))
    context.load_cert_chain(paths.tls / "hub.crt", paths.tls / "hub.key")
    _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    seen = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    writer.close()
    return ssl.DER_cert_to_PEM_cert(seen).strip()


@pytest.fixture
async def server(tmp_path):
    """Files of a server, its broker, and a port that serves as the API does."""
    paths = ServerPaths(tmp_path)
    port = free_port()
    options = ServerOptions(data_dir=tmp_path)
    credentials.prepare(options, paths)
    tls = paths.tls
    for stem in ("apiserver", "broker"):
        (tls / f"{stem}.crt").unlink()
    assert credentials.renew(options, paths, NOW - pki.LEAF_LIFETIME * 0.6), "made long ago"
    broker = Broker(
        BrokerOptions(
            directory=paths.broker,
            cluster="c",
            port=port,
            bind="127.0.0.1",
            authority=tls / "broker-ca.crt",
            certificate=tls / "broker.crt",
            key=tls / "broker.key",
        )
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serve_with(context, paths)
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


async def test_the_server_serves_its_new_certificates_at_once(server):
    renewal, paths, api, broker = server

    def files():
        return [(paths.tls / f"{stem}.crt").read_text().strip() for stem in ("apiserver", "broker")]

    first = files()
    renewal.look(NOW - pki.LEAF_LIFETIME * 0.2)
    assert files() == first == [await shown(api, paths, "server-ca"), await shown(broker, paths, "broker-ca")]
    renewal.look(NOW)
    second = files()
    assert not set(second) & set(first)
    assert await shown(api, paths, "server-ca") == second[0]
    async with asyncio.timeout(10):
        while await shown(broker, paths, "broker-ca") != second[1]:
            await asyncio.sleep(0.02)


AHEAD = timedelta(days=400)


def valid(paths, now):
    """Tell whether all of a server's certificates are good at that time."""
    files = [file.read_bytes() for file in paths.tls.glob("*.crt")]
    return len(files) == 10 and all(pki.not_before(file) <= now < pki.not_after(file) for file in files)


@pytest.mark.parametrize("first", [True, False], ids=["the first start", "a later start"])
def test_a_start_with_the_clock_ahead_locks_nobody_out(tmp_path, first):
    paths = ServerPaths(tmp_path)
    options = ServerOptions(data_dir=tmp_path)
    for now in (NOW + AHEAD,) if first else (NOW, NOW + AHEAD):
        credentials.renew(options, paths, now)
        assert valid(paths, now)
    assert valid(paths, NOW)


def test_a_certificate_that_has_not_begun_is_renewed(tmp_path):
    paths = ServerPaths(tmp_path)
    options = ServerOptions(data_dir=tmp_path)
    credentials.renew(options, paths, NOW)
    later = pki.new_authority("x", NOW + AHEAD)
    authority = pki.KeyPair.load(paths.tls / "client-ca.crt", paths.tls / "client-ca.key")
    mixed = pki.KeyPair(later.certificate, authority.key)
    pki.issue(mixed, credentials.ADMIN, NOW + AHEAD).save(paths.tls / "admin.crt", paths.tls / "admin.key")
    assert not valid(paths, NOW)
    assert credentials.renew(options, paths, NOW)
    assert valid(paths, NOW)


@pytest.mark.parametrize("off", [AHEAD, -AHEAD])
def test_a_clock_that_cannot_be_true_renews_nothing_and_is_named(tmp_path, caplog, off):
    paths = ServerPaths(tmp_path)
    options = ServerOptions(data_dir=tmp_path)
    credentials.renew(options, paths, NOW)
    paths.store.touch()
    assert not credentials.renew(options, paths, NOW + off)
    assert f"the clock says {NOW + off:%Y-%m-%d}" in caplog.text
    assert f"last written at {NOW:%Y-%m-%d}" in caplog.text
    caplog.clear()
    assert credentials.renew(options, paths, NOW + timedelta(days=179)) is False
    assert not caplog.text


def test_a_server_that_stores_nothing_for_a_year_renews_all_the_same(tmp_path):
    paths = ServerPaths(tmp_path)
    options = ServerOptions(data_dir=tmp_path)
    paths.store.touch()
    for days in range(0, AHEAD.days, 50):
        credentials.renew(options, paths, NOW + timedelta(days=days))
    assert valid(paths, NOW + AHEAD)


def test_a_failed_write_puts_the_renewal_off_and_does_not_end_the_server(tmp_path, caplog):
    paths = ServerPaths(tmp_path)
    options = ServerOptions(data_dir=tmp_path)
    credentials.renew(options, paths, NOW)
    reloads = []
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    renewal = CertificateRenewal(options, paths, context, lambda: reloads.append(None))
    # The last file that is written: all certificates are new by then.
    paths.kubeconfig.unlink()
    paths.kubeconfig.mkdir()
    renewal.look(NOW + AHEAD)
    assert "not renewed" in caplog.text
    paths.kubeconfig.rmdir()
    renewal.look(NOW + AHEAD)
    assert len(reloads) == 1


def test_a_node_s_certificate_is_due_at_half_of_its_life():
    pair = pki.issue(pki.new_authority("ca", NOW), SUBJECT, NOW)
    half = pki.LEAF_LIFETIME / 2
    assert not nodecertificate.due(pair.certificate, NOW + half - timedelta(days=2))
    assert nodecertificate.due(pair.certificate, NOW + half + timedelta(days=2))


async def test_a_node_has_its_key_certified_anew(tmp_path):
    authority = pki.new_authority("ca", NOW)
    paths = AgentPaths(tmp_path)
    pki.issue(authority, SUBJECT, NOW).save(paths.broker_certificate, paths.key)
    before = paths.broker_certificate.read_bytes()
    key = paths.key.read_bytes()

    class Link:
        async def certificate(self, request):
            return 2 * pki.sign_request(authority, request, SUBJECT, NOW)

    await nodecertificate.renew(Link(), paths)
    after = paths.broker_certificate.read_bytes()
    assert after != before
    assert paths.api_certificate.read_bytes() == after
    assert paths.key.read_bytes() == key
    ssl.create_default_context().load_cert_chain(paths.broker_certificate, paths.key)
    assert pki.is_issued_by(after, authority.certificate)
