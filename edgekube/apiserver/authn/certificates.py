"""Authenticates X.509 client certificates.

The subject's common name is the user name, and its organizations are the groups.

TLS verifies a certificate only in a full handshake. An open connection or a resumed session can outlive the
certificate, so its validity period is checked again for every request.
"""

import ssl
import time
from functools import lru_cache

from edgekube.api.errors import Unauthorized
from edgekube.apiserver.authn.authenticator import Credentials
from edgekube.apiserver.base.user import User, with_authenticated_group

USER_UID = "1.3.6.1.4.1.57683.2"
"""The OID of the subject attribute that holds the user's UID."""
CertificateSubject = tuple[tuple[tuple[str, str], ...], ...]


class CertificateAuthenticator:
    """Authenticates a client certificate whose chain was already verified by TLS."""

    async def authenticate(self, credentials: Credentials) -> User | None:
        """Return the user in the certificate's subject, or None if there is no certificate."""
        return certified_user(credentials)


def certified_user(credentials: Credentials) -> User | None:
    """Return the user in the client certificate's subject, or None if there is no certificate.

    Raises:
        Unauthorized: The certificate has expired or is not valid yet.
    """
    certificate = credentials.certificate
    if not certificate.get("subject"):
        return None
    expires = _unix_time(certificate["notAfter"])
    if not _unix_time(certificate["notBefore"]) <= time.time() < expires:
        raise Unauthorized("Unauthorized")
    return _user_of(certificate["subject"], expires)


@lru_cache(maxsize=128)
def _unix_time(text: str) -> float:
    return ssl.cert_time_to_seconds(text)


@lru_cache(maxsize=64)
def _user_of(subject: CertificateSubject, expires: float) -> User | None:
    name = ""
    uid = ""
    groups = []
    for rdn in subject:
        for attribute, value in rdn:
            if attribute == "commonName":
                name = value
            elif attribute == "organizationName":
                groups.append(value)
            elif attribute == USER_UID:
                uid = value
    return with_authenticated_group(User(name, tuple(groups), uid, expires=expires)) if name else None
