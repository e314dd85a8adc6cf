"""Tests that certificates are renewed while the server and the agent are running."""

import ssl
from datetime import UTC, datetime, timedelta

import pytest

from edgekube.agent.joining import node_certificates
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib import pki
from edgekube.server.security import credentials
from edgekube.server.security.certificate_renewal import CertificateRenewal

NOW = datetime.now(UTC)
SUBJECT = pki.Subject(name="n1")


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
    written_at = datetime.fromtimestamp(paths.store.stat().st_mtime, UTC)
    assert f"last written at {written_at:%Y-%m-%d}" in caplog.text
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
