"""The contents of a PKCS#10 request, for code that must not import the large library that parses it."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class CertificateRequestInfo:
    """The subject, the alternative names and the key of a certificate request."""

    name: str
    organizations: tuple[str, ...] = ()
    uid: str = ""
    serial: str = ""
    """The serial number of the device."""
    key: str = ""
    """The SHA-256 digest of the public key in hex, or "" if the request's signature is invalid."""
    dns: tuple[str, ...] = ()
    addresses: tuple[str, ...] = ()
    emails: tuple[str, ...] = ()
    uris: tuple[str, ...] = ()
