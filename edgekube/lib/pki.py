"""
X.509 certificates (RFC 5280) and requests for them (PKCS#10, RFC 2986): ECDSA P-256 where the key is ours.

`cryptography` costs 19 MB, so only processes that sign (the server) or ask to be signed (a join,
which is a short-lived process of its own) import this module.
"""

import base64
import binascii
import hashlib
import ipaddress
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID, ObjectIdentifier

from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.files import write_atomic

BACKDATE = timedelta(days=1)
"""Authorities begin a day early, so that a board whose clock is somewhat behind accepts them."""
REQUEST_BACKDATE = timedelta(minutes=5)
"""That of certificates signed for the certificates API, as Kubernetes' are."""
CA_LIFETIME = timedelta(days=3650)
LEAF_LIFETIME = timedelta(days=365)
USER_UID = ObjectIdentifier("1.3.6.1.4.1.57683.2")
"""Attribute of a subject: the UID of the Kubernetes user that a client certificate stands for."""
EXTENDED_USAGES = {
    "client auth": ExtendedKeyUsageOID.CLIENT_AUTH,
    "server auth": ExtendedKeyUsageOID.SERVER_AUTH,
    "code signing": ExtendedKeyUsageOID.CODE_SIGNING,
    "email protection": ExtendedKeyUsageOID.EMAIL_PROTECTION,
    "timestamping": ExtendedKeyUsageOID.TIME_STAMPING,
    "ocsp signing": ExtendedKeyUsageOID.OCSP_SIGNING,
}
KEY_USAGES = {"digital signature": "digital_signature", "key encipherment": "key_encipherment"}
"""Usages of the certificates API by the bits of the key usage extension."""


class BadCertificateRequest(EdgekubeError):
    """The bytes are no certificate request, or it does not prove possession of its key."""


@dataclass(frozen=True, slots=True)
class KeyPair:
    """A PEM certificate and its PEM private key."""

    certificate: bytes
    key: bytes

    def save(self, certificate: Path, key: Path) -> None:
        """Write both; the key is readable by the owner only."""
        write_atomic(key, self.key, mode=0o600)
        write_atomic(certificate, self.certificate, mode=0o644)

    @classmethod
    def load(cls, certificate: Path, key: Path) -> "KeyPair":
        """Read both; raises FileNotFoundError."""
        return cls(certificate.read_bytes(), key.read_bytes())


@dataclass(frozen=True, slots=True, kw_only=True)
class Subject:
    """
    Who a certificate is for: `organizations` are Kubernetes groups, `uid` is the user's, `serial` a device's number.

    `hosts` are names or addresses: with them it is a server's certificate, without them a client's.
    """

    name: str
    organizations: tuple[str, ...] = ()
    hosts: tuple[str, ...] = ()
    uid: str = ""
    serial: str = ""
    is_peer: bool = False
    """Whether a server is a client of its like, too, as etcd's members are."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CertificateRequestInfo:
    """The subject, the alternative names and the key of a certificate request."""

    name: str
    organizations: tuple[str, ...] = ()
    uid: str = ""
    serial: str = ""
    """Of the device."""
    key: str = ""
    """SHA-256 of the public key, hex; "" when the request is not signed with it."""
    dns: tuple[str, ...] = ()
    addresses: tuple[str, ...] = ()
    emails: tuple[str, ...] = ()
    uris: tuple[str, ...] = ()


def new_key() -> bytes:
    """Return a new P-256 private key, PEM PKCS#8."""
    return ec.generate_private_key(ec.SECP256R1()).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def public_key(key: bytes) -> bytes:
    """Return the PEM public key of a PEM private key."""
    return (
        _private(key)
        .public_key()
        .public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    )


def digest_of_key(key: bytes) -> str:
    """Return what `CertificateRequestInfo.key` is for requests made with a PEM private key; raises ValueError."""
    return _key_digest(_private(key))


def new_authority(name: str, now: datetime, *, begin: datetime | None = None) -> KeyPair:
    """Return a self-signed CA, good from `begin` on; None: BACKDATE before now."""
    key = new_key()
    private = _private(key)
    subject = _name(Subject(name=name))
    certificate = (
        _builder(subject, subject, private.public_key(), begin or now - BACKDATE, now + CA_LIFETIME)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage("digital_signature", "key_cert_sign", "crl_sign"), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(private.public_key()), critical=False)
        .sign(private, hashes.SHA256())
    )
    return KeyPair(certificate.public_bytes(serialization.Encoding.PEM), key)


def issue(authority: KeyPair, subject: Subject, now: datetime) -> KeyPair:
    """Return a new key with a certificate for `subject`."""
    key = new_key()
    return KeyPair(_sign(authority, subject, _private(key).public_key(), now), key)


def request(key: bytes, subject: Subject) -> bytes:
    """Return a PEM certificate request (PKCS#10) by the holder of `key`."""
    csr = (
        x509.CertificateSigningRequestBuilder()
        .subject_name(_name(subject))
        .sign(_private(key), hashes.SHA256())
    )
    return csr.public_bytes(serialization.Encoding.PEM)


def sign_request(
    authority: KeyPair, csr: bytes, subject: Subject, now: datetime, *, serial_number: int | None = None
) -> bytes:
    """
    Return a PEM certificate for the key in `csr`, naming `subject` (never what the request claims).

    `serial_number` is the certificate's, by which it may be revoked; None: a random one.
    """
    try:
        parsed = _load_request(csr)
    except ValueError as error:
        raise BadCertificateRequest("not a PEM certificate request") from error
    public = parsed.public_key()
    if not parsed.is_signature_valid or not isinstance(public, ec.EllipticCurvePublicKey):
        raise BadCertificateRequest("a certificate request must be signed by its own ECDSA key")
    return _sign(authority, subject, public, now, serial_number)


def _load_request(pem: bytes) -> x509.CertificateSigningRequest:
    """Return a request of which every part can be read; raises ValueError."""
    try:
        csr = x509.load_pem_x509_csr(pem)
        # The library reads these when they are asked for, and each may be anything.
        _ = csr.subject, csr.extensions, csr.public_key(), csr.is_signature_valid
    except (
        x509.DuplicateExtension,
        x509.InvalidVersion,
        x509.UnsupportedGeneralNameType,
        UnsupportedAlgorithm,
        TypeError,
    ) as error:
        raise ValueError(f"certificate request: {error}") from error
    return csr


def revocation_list(authority: KeyPair, serial_numbers: Iterable[int]) -> bytes:
    """Return the PEM list (CRL) that revokes these certificates of `authority`, good for as long as that is."""
    issuer = x509.load_pem_x509_certificate(authority.certificate)
    builder = (
        x509.CertificateRevocationListBuilder()
        .issuer_name(issuer.subject)
        .last_update(issuer.not_valid_before_utc)
        .next_update(issuer.not_valid_after_utc)
    )
    for number in serial_numbers:
        revoked = x509.RevokedCertificateBuilder().serial_number(number)
        builder = builder.add_revoked_certificate(
            revoked.revocation_date(issuer.not_valid_before_utc).build()
        )
    return builder.sign(_private(authority.key), hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def parse_request(text: str) -> CertificateRequestInfo | None:
    """Return what a base64 PEM request (`spec.request` of the certificates API) asks for; None when it cannot be read."""
    try:
        csr = _load_request(base64.b64decode(text))
        names = _alternative_names(csr)
    except (ValueError, binascii.Error):
        return None
    uids, serials = (_attributes(csr.subject, oid) for oid in (USER_UID, NameOID.SERIAL_NUMBER))
    return CertificateRequestInfo(
        name=next(iter(_attributes(csr.subject, NameOID.COMMON_NAME)), ""),
        uid=next(iter(uids), ""),
        serial=next(iter(serials), ""),
        key=_key_digest(csr) if csr.is_signature_valid else "",
        organizations=_attributes(csr.subject, NameOID.ORGANIZATION_NAME),
        dns=_values(names, x509.DNSName),
        addresses=_values(names, x509.IPAddress),
        emails=_values(names, x509.RFC822Name),
        uris=_values(names, x509.UniformResourceIdentifier),
    )


def sign_as_requested(
    authority: KeyPair, text: str, *, usages: Iterable[str], now: datetime, seconds: float
) -> bytes:
    """Return the PEM certificate that a base64 PEM request asks for: its subject, names and key, for `usages`."""
    csr = _load_request(base64.b64decode(text))
    issuer = x509.load_pem_x509_certificate(authority.certificate)
    chosen = frozenset(usages)
    lifetime = min(timedelta(seconds=seconds), issuer.not_valid_after_utc - now)
    builder = _builder(csr.subject, issuer.subject, csr.public_key(), now - REQUEST_BACKDATE, now + lifetime)
    bits = [flag for usage, flag in KEY_USAGES.items() if usage in chosen]
    if bits:
        # An extension without any bit makes OpenSSL refuse the whole certificate (RFC 5280, 4.2.1.3).
        builder = builder.add_extension(_key_usage(*bits), critical=True)
    extended = [oid for usage, oid in EXTENDED_USAGES.items() if usage in chosen]
    if extended:
        builder = builder.add_extension(x509.ExtendedKeyUsage(extended), critical=False)
    return _signed(builder, authority, list(_alternative_names(csr)))


def is_issued_by(certificate: bytes, authority: bytes) -> bool:
    """Tell whether the CA certificate `authority` signed `certificate`."""
    try:
        x509.load_pem_x509_certificate(certificate).verify_directly_issued_by(
            x509.load_pem_x509_certificate(authority)
        )
    except (ValueError, InvalidSignature):
        return False
    return True


def hosts_of(certificate: bytes) -> frozenset[str]:
    """Return the names and addresses a certificate is valid for."""
    parsed = x509.load_pem_x509_certificate(certificate)
    try:
        names = parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return frozenset()
    addresses = (str(address) for address in names.get_values_for_type(x509.IPAddress))
    return frozenset((*names.get_values_for_type(x509.DNSName), *addresses))


def not_before(certificate: bytes) -> datetime:
    """Return when a certificate begins (UTC)."""
    return x509.load_pem_x509_certificate(certificate).not_valid_before_utc


def not_after(certificate: bytes) -> datetime:
    """Return when a certificate ends (UTC)."""
    return x509.load_pem_x509_certificate(certificate).not_valid_after_utc


def common_name(certificate: bytes) -> str:
    """Return the common name of a certificate's subject."""
    return "".join(_attributes(x509.load_pem_x509_certificate(certificate).subject, NameOID.COMMON_NAME))


def first_certificate(pem: bytes) -> bytes:
    """Return the first certificate of a PEM text, and nothing else of it; raises ValueError."""
    try:
        return x509.load_pem_x509_certificate(pem).public_bytes(serialization.Encoding.PEM)
    except x509.InvalidVersion as error:
        raise ValueError(str(error)) from error


def key_fingerprint(key: bytes) -> str:
    """Return the SHA-256 of a PEM private key's public key, hex, as CertificateRequestInfo has it."""
    return _key_digest(_private(key))


def fingerprint(certificate: bytes) -> str:
    """Return the SHA-256 of the DER form, hex: what a join token carries."""
    der = x509.load_pem_x509_certificate(certificate).public_bytes(serialization.Encoding.DER)
    return hashlib.sha256(der).hexdigest()


def _sign(
    authority: KeyPair,
    subject: Subject,
    public: ec.EllipticCurvePublicKey,
    now: datetime,
    serial_number: int | None = None,
) -> bytes:
    issuer = x509.load_pem_x509_certificate(authority.certificate)
    usage = ExtendedKeyUsageOID.SERVER_AUTH if subject.hosts else ExtendedKeyUsageOID.CLIENT_AUTH
    # It begins with its CA: signed under a clock that is ahead, it is good when the clock is right again.
    begin = issuer.not_valid_before_utc
    end = max(now, begin - LEAF_LIFETIME / 2) + LEAF_LIFETIME
    builder = (
        _builder(_name(subject), issuer.subject, public, begin, end, serial_number=serial_number)
        .add_extension(_key_usage("digital_signature"), critical=True)
        .add_extension(
            x509.ExtendedKeyUsage([usage, ExtendedKeyUsageOID.CLIENT_AUTH] if subject.is_peer else [usage]),
            critical=False,
        )
    )
    return _signed(builder, authority, _alternatives(subject.hosts))


def _signed(builder: x509.CertificateBuilder, authority: KeyPair, names: Sequence[x509.GeneralName]) -> bytes:
    """Return the PEM certificate of a leaf."""
    private = _private(authority.key)
    builder = builder.add_extension(
        x509.BasicConstraints(ca=False, path_length=None), critical=True
    ).add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(private.public_key()), critical=False)
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    return builder.sign(private, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    public: CertificatePublicKeyTypes,
    begin: datetime,
    end: datetime,
    *,
    serial_number: int | None = None,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public)
        .serial_number(serial_number or x509.random_serial_number())
        .not_valid_before(begin)
        .not_valid_after(end)
    )


def _key_usage(*bits: str) -> x509.KeyUsage:
    names = (
        "digital_signature",
        "content_commitment",
        "key_encipherment",
        "data_encipherment",
        "key_agreement",
        "key_cert_sign",
        "crl_sign",
        "encipher_only",
        "decipher_only",
    )
    return x509.KeyUsage(**{name: name in bits for name in names})


def _alternative_names(csr: x509.CertificateSigningRequest) -> Iterable[x509.GeneralName]:
    try:
        return csr.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return ()


def _values(names: Iterable[x509.GeneralName], kind: type[x509.GeneralName]) -> tuple[str, ...]:
    return tuple(str(name.value) for name in names if isinstance(name, kind))


def _key_digest(holder: x509.CertificateSigningRequest | ec.EllipticCurvePrivateKey) -> str:
    der = holder.public_key().public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return hashlib.sha256(der).hexdigest()


def _attributes(subject: x509.Name, oid: ObjectIdentifier) -> tuple[str, ...]:
    return tuple(str(each.value) for each in subject.get_attributes_for_oid(oid))


def _alternatives(hosts: Iterable[str]) -> list[x509.GeneralName]:
    names: list[x509.GeneralName] = []
    for host in hosts:
        try:
            names.append(x509.IPAddress(ipaddress.ip_address(host)))
        except ValueError:
            names.append(x509.DNSName(host))
    return names


def _name(subject: Subject) -> x509.Name:
    attributes = [x509.NameAttribute(NameOID.ORGANIZATION_NAME, group) for group in subject.organizations]
    for oid, value in ((USER_UID, subject.uid), (NameOID.SERIAL_NUMBER, subject.serial)):
        if value:
            attributes.append(x509.NameAttribute(oid, value))
    return x509.Name([*attributes, x509.NameAttribute(NameOID.COMMON_NAME, subject.name)])


def _private(key: bytes) -> ec.EllipticCurvePrivateKey:
    private = serialization.load_pem_private_key(key, password=None)
    assert isinstance(private, ec.EllipticCurvePrivateKey)
    return private
