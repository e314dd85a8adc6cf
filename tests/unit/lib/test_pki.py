"""Tests certificate issuance, a real mutual TLS handshake, and the rejection of invalid requests."""

import asyncio
import base64
import ssl
from datetime import UTC, datetime

import pytest
from cryptography import x509

from edgekube.lib import pki
from edgekube.lib.filesystem.files import write_atomic

NOW = datetime.now(UTC)


@pytest.fixture(scope="module")
def authority():
    return pki.new_authority("test-ca", NOW)


def test_issued_certificate_has_the_requested_hosts_and_issuer(authority):
    pair = pki.issue(authority, pki.Subject(name="x", hosts=("a.example", "127.0.0.1", "::1")), NOW)
    assert pki.hosts_of(pair.certificate) == {"a.example", "127.0.0.1", "::1"}
    assert pki.is_issued_by(pair.certificate, authority.certificate)
    assert not pki.is_issued_by(pair.certificate, pki.new_authority("test-ca", NOW).certificate)


def test_signed_certificate_has_the_subject_chosen_by_the_signer_not_the_csr(authority):
    csr = pki.request(pki.new_key(), pki.Subject(name="admin", organizations=("system:masters",)))
    signed = pki.sign_request(authority, csr, pki.Subject(name="node1", organizations=("system:nodes",)), NOW)

    subject = x509.load_pem_x509_certificate(signed).subject.rfc4514_string()
    assert subject == "CN=node1,O=system:nodes"


def test_malformed_csr_is_rejected(authority):
    with pytest.raises(pki.BadCertificateRequest):
        pki.sign_request(authority, b"hello", pki.Subject(name="x"), NOW)
    csr = pki.request(pki.new_key(), pki.Subject(name="x"))
    with pytest.raises(pki.BadCertificateRequest):
        pki.sign_request(authority, csr.replace(b"A", b"B", 20), pki.Subject(name="x"), NOW)


async def test_issued_certificates_complete_a_mutual_tls_handshake(authority, tmp_path):
    for stem, subject in (
        ("server", pki.Subject(name="s", hosts=("127.0.0.1",))),
        ("client", pki.Subject(name="c")),
    ):
        pki.issue(authority, subject, NOW).save(tmp_path / f"{stem}.crt", tmp_path / f"{stem}.key")
    (tmp_path / "ca.crt").write_bytes(authority.certificate)
    server_context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=tmp_path / "ca.crt")
    server_context.verify_mode = ssl.CERT_REQUIRED
    server_context.load_cert_chain(tmp_path / "server.crt", tmp_path / "server.key")
    client_context = ssl.create_default_context(cafile=tmp_path / "ca.crt")
    client_context.load_cert_chain(tmp_path / "client.crt", tmp_path / "client.key")
    seen = asyncio.Queue()

    async def serve(_reader, writer):
        seen.put_nowait(writer.get_extra_info("peercert"))
        writer.write(b"hi")
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=server_context)
    async with server:
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", server.sockets[0].getsockname()[1], ssl=client_context
        )
        assert await reader.read() == b"hi"
        writer.close()
        await writer.wait_closed()
    assert (("commonName", "c"),) in (await seen.get())["subject"]


def test_saving_a_key_pair_restricts_the_key_file_to_its_owner_and_leaves_no_temporary_files(tmp_path):
    pair = pki.new_authority("x", NOW)
    pair.save(tmp_path / "tls" / "a.crt", tmp_path / "tls" / "a.key")
    assert (tmp_path / "tls" / "a.key").stat().st_mode & 0o777 == 0o600
    assert pki.KeyPair.load(tmp_path / "tls" / "a.crt", tmp_path / "tls" / "a.key") == pair
    write_atomic(tmp_path / "tls" / "a.crt", b"new")
    assert sorted(p.name for p in (tmp_path / "tls").iterdir()) == ["a.crt", "a.key"]
    assert len(pki.fingerprint(pair.certificate)) == 64


def extensions_for(usages):
    authority = pki.new_authority("test-ca", NOW)
    csr = (
        x509.CertificateSigningRequestBuilder()
        .subject_name(pki._name(pki.Subject(name="jane")))
        .sign(pki._private(pki.new_key()), pki.hashes.SHA256())
    )
    text = base64.b64encode(csr.public_bytes(pki.serialization.Encoding.PEM)).decode()
    certificate = pki.sign_as_requested(authority, text, usages=usages, now=NOW, seconds=3600)
    return x509.load_pem_x509_certificate(certificate).extensions


def test_certificate_omits_key_usage_extension_if_no_key_usage_is_requested():
    """OpenSSL treats a certificate with an empty key usage extension as invalid."""
    extensions = extensions_for(["client auth"])
    with pytest.raises(x509.ExtensionNotFound):
        extensions.get_extension_for_class(x509.KeyUsage)
    assert len(extensions.get_extension_for_class(x509.ExtendedKeyUsage).value) == 1


def test_certificate_has_only_the_requested_key_usages():
    usage = extensions_for(["digital signature", "client auth"]).get_extension_for_class(x509.KeyUsage)
    assert usage.critical
    assert usage.value.digital_signature
    assert not usage.value.key_encipherment


def test_csr_whose_public_key_is_not_on_the_curve_is_rejected():
    key = pki.new_key()
    request = pki.request(key, pki.Subject(name="a"))
    body = bytearray(base64.b64decode(b"".join(request.splitlines()[1:-1])))
    at = body.index(b"\x03\x42\x00\x04") + 4
    body[at : at + 64] = b"\xff" * 64
    broken = (
        b"-----BEGIN CERTIFICATE REQUEST-----\n"
        + base64.encodebytes(body)
        + b"-----END CERTIFICATE REQUEST-----\n"
    )
    assert pki.parse_request(base64.b64encode(broken).decode()) is None
    with pytest.raises(pki.BadCertificateRequest):
        pki.sign_request(
            pki.new_authority("ca", datetime.now(UTC)), broken, pki.Subject(name="a"), datetime.now(UTC)
        )
