"""Authenticates X.509 client certificates.

The subject's common name is the user name, and its organizations are the groups.
"""

from functools import lru_cache

from edgekube.apiserver.authn.authenticator import Credentials
from edgekube.apiserver.base.user import User, with_authenticated_group

USER_UID = "1.3.6.1.4.1.57683.2"
"""The OID of the subject attribute that holds the user's UID."""


class CertificateAuthenticator:
    """Authenticates a client certificate whose chain was already verified by TLS."""

    async def authenticate(self, credentials: Credentials) -> User | None:
        """Return the user in the certificate's subject, or None if there is no certificate."""
        return certified_user(credentials)


def certified_user(credentials: Credentials) -> User | None:
    """Return the user in the client certificate's subject, or None if there is no certificate."""
    subject = credentials.certificate.get("subject")
    return _user_of(subject) if subject else None


@lru_cache(maxsize=64)
def _user_of(subject: tuple[tuple[tuple[str, str], ...], ...]) -> User | None:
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
    return with_authenticated_group(User(name, tuple(groups), uid)) if name else None
