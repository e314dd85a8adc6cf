"""Tests which certificates a TLS client accepts."""

import ssl
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from edgekube.lib import pki
from edgekube.lib.net.tls import ignore_dates, verifying_context


def accepts(context, folder, name="server"):
    """Return whether a client accepts a server that uses the files `crt` and `key` in `folder`."""
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(folder / "crt", folder / "key")
    up = ssl.MemoryBIO()
    down = ssl.MemoryBIO()
    client = context.wrap_bio(down, up, server_hostname=name)
    for side in (client, serving.wrap_bio(up, down, server_side=True)):
        with pytest.raises(ssl.SSLWantReadError):
            side.do_handshake()
    try:
        client.do_handshake()
    except ssl.SSLCertVerificationError:
        return False
    return True


def trusting(certificate):
    return verifying_context(cadata=certificate.decode())


def minimal_certificate(name, key, *, issuer, issuer_key):
    """Return a PEM certificate without key identifiers and key usage, as many scripts create it."""
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(
        issuer_name=x509.Name.from_rfc4514_string(f"CN={issuer}"),
        subject_name=x509.Name.from_rfc4514_string(f"CN={name}"),
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=now - timedelta(days=1),
        not_valid_after=now + timedelta(days=1),
    )
    builder = builder.add_extension(
        x509.BasicConstraints(ca=name == issuer, path_length=None), critical=False
    )
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
    return builder.sign(issuer_key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def test_tls_client_accepts_minimal_certificates_and_trust_anchors_that_are_not_roots(tmp_path):
    ca_key, other_key, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(3))
    server = minimal_certificate("server", key, issuer="ca", issuer_key=ca_key)
    (tmp_path / "crt").write_bytes(server)
    (tmp_path / "key").write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
    )

    assert accepts(trusting(minimal_certificate("ca", ca_key, issuer="ca", issuer_key=ca_key)), tmp_path)
    assert accepts(trusting(server), tmp_path)
    assert not accepts(
        trusting(minimal_certificate("ca", other_key, issuer="ca", issuer_key=other_key)), tmp_path
    )


@pytest.mark.parametrize("days", [-5000, 5000])
def test_tls_client_that_ignores_certificate_dates_still_verifies_the_ca_and_host_name(tmp_path, days):
    then = datetime.now(UTC) + timedelta(days=days)
    own = pki.new_authority("ca", then)
    other = pki.new_authority("ca", then)
    pki.issue(own, pki.Subject(name="s", hosts=("server",)), then).save(tmp_path / "crt", tmp_path / "key")

    assert not accepts(trusting(own.certificate), tmp_path)
    assert accepts(ignore_dates(trusting(own.certificate)), tmp_path)
    assert not accepts(ignore_dates(trusting(own.certificate)), tmp_path, "impostor")
    assert not accepts(ignore_dates(trusting(other.certificate)), tmp_path)
