"""Creates and parses X.509 certificates (RFC 5280) and certificate requests (PKCS#10, RFC 2986).

All keys that this module generates are ECDSA P-256.

The `cryptography` package uses 19 MB of memory. Only the server, which signs certificates, and the
short-lived join process, which requests one, import this module.
"""

import base64
import binascii
import hashlib
import ipaddress
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InternalError, InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID, ObjectIdentifier

from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.checked import DamagedFile, read_mirrored
from edgekube.lib.filesystem.files import write_atomic
from edgekube.lib.formats.certificate_request import CertificateRequestInfo

BACKDATE = timedelta(days=1)
"""A CA is valid from a day before its creation, so that a node whose clock is behind accepts it."""
REQUEST_BACKDATE = timedelta(minutes=5)
"""The time by which the certificates API backdates certificates. Kubernetes uses the same value."""
CA_LIFETIME = timedelta(days=3650)
LEAF_LIFETIME = timedelta(days=365)
USER_UID = ObjectIdentifier("1.3.6.1.4.1.57683.2")
"""The subject attribute that holds the UID of the Kubernetes user in a client certificate."""
EXTENDED_USAGES = {
    "client auth": ExtendedKeyUsageOID.CLIENT_AUTH,
    "server auth": ExtendedKeyUsageOID.SERVER_AUTH,
    "code signing": ExtendedKeyUsageOID.CODE_SIGNING,
    "email protection": ExtendedKeyUsageOID.EMAIL_PROTECTION,
    "timestamping": ExtendedKeyUsageOID.TIME_STAMPING,
    "ocsp signing": ExtendedKeyUsageOID.OCSP_SIGNING,
}
KEY_USAGES = {"digital signature": "digital_signature", "key encipherment": "key_encipherment"}
"""The bit of the key usage extension for each usage name of the certificates API."""


class BadCertificateRequest(EdgekubeError):
    """A certificate request is malformed or is not signed by its own key."""


@dataclass(frozen=True, slots=True)
class KeyPair:
    """A PEM certificate and its PEM private key."""

    certificate: bytes
    key: bytes

    def save(self, certificate: Path, key: Path) -> None:
        """Write the certificate and the key to files. Only the owner can read the key file."""
        write_atomic(key, self.key, mode=0o600)
        write_atomic(certificate, self.certificate, mode=0o644)

    @classmethod
    def load(cls, certificate: Path, key: Path) -> "KeyPair":
        """Read a certificate and its key from files. Raise FileNotFoundError if one is missing."""
        return cls(certificate.read_bytes(), key.read_bytes())


@dataclass(frozen=True, slots=True, kw_only=True)
class Subject:
    """The identity in a certificate.

    `organizations` are Kubernetes groups, `uid` is the user's UID, and `serial` is a device's serial number.
    `hosts` are DNS names or IP addresses. A subject with hosts gets a server certificate, and one without
    gets a client certificate.
    """

    name: str
    organizations: tuple[str, ...] = ()
    hosts: tuple[str, ...] = ()
    uid: str = ""
    serial: str = ""
    is_peer: bool = False
    """Whether a server certificate is also valid for client authentication, as etcd members require."""


def new_key() -> bytes:
    """Generate a P-256 private key in PEM-encoded PKCS#8 format."""
    return ec.generate_private_key(ec.SECP256R1()).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def key_fingerprint(key: bytes) -> str:
    """Return the SHA-256 digest of a PEM private key's public key, in hex.

    The result equals `CertificateRequestInfo.key` for requests that are signed with this key.

    Raises:
        ValueError: The key cannot be parsed.
    """
    return _key_digest(_private(key))


def new_authority(name: str, now: datetime, *, begin: datetime | None = None) -> KeyPair:
    """Create a self-signed certificate authority (CA).

    Args:
        name: The common name of the CA.
        now: The current time. The CA expires CA_LIFETIME later.
        begin: The start of the validity period, or None for BACKDATE before `now`.
    """
    key = new_key()
    private = _private(key)
    subject = _name(Subject(name=name))
    certificate = (
        _builder(subject, subject, private.public_key(), begin or now - BACKDATE, now + CA_LIFETIME)
        # The path length is unlimited, because each rotation adds one cross-certificate to the chain.
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(_key_usage("digital_signature", "key_cert_sign", "crl_sign"), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(private.public_key()), critical=False)
        .sign(private, hashes.SHA256())
    )
    return KeyPair(certificate.public_bytes(serialization.Encoding.PEM), key)


def cross_sign(certificate: bytes, signer: KeyPair) -> bytes:
    """Issue a PEM certificate with the name and key of the CA `certificate`, signed by the CA `signer`.

    With this cross-certificate in a chain, a client that trusts only `signer` also accepts the certificates
    that the other CA has issued (RFC 5280, 3.2).
    """
    new = x509.load_pem_x509_certificate(certificate)
    issuer = x509.load_pem_x509_certificate(signer.certificate).subject
    private = _private(signer.key)
    builder = _builder(
        new.subject, issuer, new.public_key(), new.not_valid_before_utc, new.not_valid_after_utc
    ).add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(private.public_key()), critical=False)
    for extension in new.extensions:
        builder = builder.add_extension(extension.value, critical=extension.critical)
    return builder.sign(private, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def issue(authority: KeyPair, subject: Subject, now: datetime) -> KeyPair:
    """Generate a key and issue a certificate for it.

    Args:
        authority: The CA that signs the certificate.
        subject: The identity to put in the certificate.
        now: The current time, from which the expiration date is computed.
    """
    key = new_key()
    return KeyPair(_sign(authority, subject, _private(key).public_key(), now), key)


def request(key: bytes, subject: Subject) -> bytes:
    """Create a PEM certificate request (PKCS#10) for `subject`, signed with the PEM `key`."""
    csr = (
        x509.CertificateSigningRequestBuilder()
        .subject_name(_name(subject))
        .sign(_private(key), hashes.SHA256())
    )
    return csr.public_bytes(serialization.Encoding.PEM)


def sign_request(
    authority: KeyPair, csr: bytes, subject: Subject, now: datetime, *, serial_number: int | None = None
) -> bytes:
    """Issue a PEM certificate for the public key in a certificate request.

    Args:
        authority: The CA that signs the certificate.
        csr: The PEM certificate request.
        subject: The identity to put in the certificate. The subject in the request is ignored.
        now: The current time, from which the expiration date is computed.
        serial_number: The serial number by which the certificate can be revoked, or None for a random one.

    Raises:
        BadCertificateRequest: The request is malformed or is not signed by its own ECDSA key.
    """
    try:
        parsed = _load_request(csr)
    except ValueError as error:
        raise BadCertificateRequest("not a PEM certificate request") from error
    public = parsed.public_key()
    if not parsed.is_signature_valid or not isinstance(public, ec.EllipticCurvePublicKey):
        raise BadCertificateRequest(
            "a certificate request must be signed by its own ECDSA key. This request has an invalid "
            "signature or another type of key"
        )
    return _sign(authority, subject, public, now, serial_number)


def has_p256_key(csr: bytes) -> bool:
    """Return whether a PEM certificate request is for an ECDSA P-256 key, without verifying its signature."""
    try:
        public = x509.load_pem_x509_csr(csr).public_key()
    except (ValueError, x509.InvalidVersion, UnsupportedAlgorithm):
        return False
    return isinstance(public, ec.EllipticCurvePublicKey) and isinstance(public.curve, ec.SECP256R1)


def _load_request(pem: bytes) -> x509.CertificateSigningRequest:
    """Parse a PEM certificate request completely. Raise ValueError if any part is invalid."""
    try:
        csr = x509.load_pem_x509_csr(pem)
        # The library parses these fields lazily, and any of them may be malformed.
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
    """Return a PEM certificate revocation list (CRL) for the given serial numbers.

    The list is valid for as long as the CA `authority` is.
    """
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
    """Parse a base64-encoded PEM certificate request. Return None if it is malformed.

    This is the format of `spec.request` in a CertificateSigningRequest.
    """
    try:
        csr = _load_request(base64.b64decode(text))
        names = _alternative_names(csr)
    except (ValueError, binascii.Error):
        return None
    uids, serials = (_attributes(csr.subject, oid) for oid in (USER_UID, NameOID.SERIAL_NUMBER))
    # A subject may repeat an attribute. The API server authenticates a client by the last name and UID, as
    # Kubernetes does, so a signer must check the same ones.
    return CertificateRequestInfo(
        name=next(reversed(_attributes(csr.subject, NameOID.COMMON_NAME)), ""),
        uid=next(reversed(uids), ""),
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
    """Issue a PEM certificate with the subject, alternative names and key of a request.

    Args:
        authority: The CA that signs the certificate.
        text: The base64-encoded PEM certificate request.
        usages: Usage names of the certificates API, such as "client auth".
        seconds: The requested lifetime. The certificate never outlives its CA.
    """
    csr = _load_request(base64.b64decode(text))
    issuer = x509.load_pem_x509_certificate(authority.certificate)
    chosen = frozenset(usages)
    lifetime = min(timedelta(seconds=seconds), issuer.not_valid_after_utc - now)
    builder = _builder(csr.subject, issuer.subject, csr.public_key(), now - REQUEST_BACKDATE, now + lifetime)
    bits = [flag for usage, flag in KEY_USAGES.items() if usage in chosen]
    if bits:
        # OpenSSL rejects a certificate whose key usage extension has no bit set (RFC 5280, 4.2.1.3).
        builder = builder.add_extension(_key_usage(*bits), critical=True)
    extended = [oid for usage, oid in EXTENDED_USAGES.items() if usage in chosen]
    if extended:
        builder = builder.add_extension(x509.ExtendedKeyUsage(extended), critical=False)
    return _signed(builder, authority, list(_alternative_names(csr)))


def is_issued_by(certificate: bytes, authority: bytes) -> bool:
    """Return whether `certificate` was signed by the CA certificate `authority`."""
    try:
        x509.load_pem_x509_certificate(certificate).verify_directly_issued_by(
            x509.load_pem_x509_certificate(authority)
        )
    except (ValueError, InvalidSignature):
        return False
    return True


def is_intact_key(key: bytes) -> bool:
    """Return whether `key` is an unchanged PEM private key that `new_key` generated.

    The file holds both halves of the key, and loading it fails unless they match.
    """
    try:
        private = serialization.load_pem_private_key(key, password=None)
    except (ValueError, TypeError, UnsupportedAlgorithm, InternalError):
        return False
    encoded = private.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return encoded == key


def is_intact_certificate(certificate: bytes, authority: bytes) -> bool:
    """Return whether `certificate` is one unchanged PEM certificate that the CA `authority` signed."""
    try:
        return first_certificate(certificate) == certificate and is_issued_by(certificate, authority)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        return False


def is_intact_pair(pair: KeyPair, authority: bytes) -> bool:
    """Return whether a certificate from the CA `authority` and its key are unchanged and belong together."""
    return (
        is_intact_key(pair.key)
        and is_intact_certificate(pair.certificate, authority)
        and x509.load_pem_x509_certificate(pair.certificate).public_key() == _private(pair.key).public_key()
    )


def hosts_of(certificate: bytes) -> frozenset[str]:
    """Return the DNS names and IP addresses for which a certificate is valid."""
    parsed = x509.load_pem_x509_certificate(certificate)
    try:
        names = parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return frozenset()
    addresses = (str(address) for address in names.get_values_for_type(x509.IPAddress))
    return frozenset((*names.get_values_for_type(x509.DNSName), *addresses))


def not_before(certificate: bytes) -> datetime:
    """Return the start of a certificate's validity period, in UTC."""
    return x509.load_pem_x509_certificate(certificate).not_valid_before_utc


def validity_periods(files: Iterable[Path]) -> dict[str, tuple[float, float]]:
    """Return the start and the end of each readable certificate's validity in Unix seconds, by path."""
    found = {}
    for file in sorted(files):
        with suppress(OSError, ValueError, DamagedFile):
            pem = read_mirrored(file)
            found[str(file)] = not_before(pem).timestamp(), not_after(pem).timestamp()
    return found


def not_after(certificate: bytes) -> datetime:
    """Return the expiration time of a certificate, in UTC."""
    return x509.load_pem_x509_certificate(certificate).not_valid_after_utc


def common_name(certificate: bytes) -> str:
    """Return the common name of a certificate's subject."""
    return "".join(_attributes(x509.load_pem_x509_certificate(certificate).subject, NameOID.COMMON_NAME))


def user_uid(certificate: bytes) -> str:
    """Return the UID of a client certificate's user, or "". As in `parse_request`, the last one counts."""
    return next(reversed(_attributes(x509.load_pem_x509_certificate(certificate).subject, USER_UID)), "")


def first_certificate(pem: bytes) -> bytes:
    """Return only the first certificate in PEM data. Raise ValueError if there is no valid one."""
    try:
        return x509.load_pem_x509_certificate(pem).public_bytes(serialization.Encoding.PEM)
    except x509.InvalidVersion as error:
        raise ValueError(str(error)) from error


def fingerprint(certificate: bytes) -> str:
    """Return the SHA-256 digest of a certificate's DER form in hex, as used in join tokens."""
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
    # Validity starts with that of the CA. A certificate signed while the clock was ahead then stays valid
    # after the clock is corrected.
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
    """Add the extensions of a leaf certificate, sign it and return it as PEM."""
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
