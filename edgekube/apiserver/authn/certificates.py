"""X.509 client certificates: the common name is the user, organizations are the groups."""

from functools import lru_cache

from edgekube.apiserver.authn.authenticator import Credentials
from edgekube.apiserver.base.user import User, with_authenticated_group

USER_UID = "1.3.6.1.4.1.57683.2"
"""The attribute with the user's UID."""


class CertificateAuthenticator:
    """Reads the user from the subject of a client certificate, whose chain TLS has verified."""

    async def authenticate(self, credentials: Credentials) -> User | None:
        """Return the subject as a user."""
        return certified_user(credentials)


def certified_user(credentials: Credentials) -> User | None:
    """Return the subject of the client certificate as a user; None without one."""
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
