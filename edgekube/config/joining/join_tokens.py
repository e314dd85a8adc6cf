"""Create and parse join tokens, which have the form `edge1::<CA hash>::<id>.<secret>`.

The hash is the SHA-256 of the cluster's CA certificate in DER form. With it, a joining node can verify the
server before the node has any certificate.

`<id>.<secret>` is a Kubernetes bootstrap token. It is stored in the Secret `bootstrap-token-<id>` in
kube-system (see "Authenticating with Bootstrap Tokens" in the Kubernetes documentation).

The short form `edge1::<CA hash>` contains no secret. It only identifies the cluster that the node should
trust, and an administrator must approve the node.
"""

import re
import secrets
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from edgekube.api.edge.join_tokens import LABEL, SECRET_TYPE
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.files import read_user_text

ALPHABET = "abcdefghijklmnopqrstuvwxyz0123456789"
PATTERN = re.compile(r"edge1::([0-9a-f]{64})(?:::([a-z0-9]{6})\.([a-z0-9]{16}))?")


class InvalidToken(EdgekubeError):
    """The text is not a valid join token."""

    problem_reason = "NotJoined"


@dataclass(frozen=True, slots=True)
class JoinToken:
    """A parsed token with which a node joins the cluster.

    `authority` is the hash of the cluster's CA certificate. `id` and `secret` are "" if the token contains
    only that hash.
    """

    authority: str
    id: str
    secret: str

    def __str__(self) -> str:
        return f"edge1::{self.authority}::{self.bearer}".removesuffix("::")

    @property
    def bearer(self) -> str:
        """The bootstrap token `<id>.<secret>`, or "" if this join token contains no secret."""
        return f"{self.id}.{self.secret}" if self.id else ""

    @property
    def key(self) -> Key:
        """The namespace and name of the Secret that stores the bootstrap token."""
        return Key("kube-system", f"bootstrap-token-{self.id}")

    def without_secret(self) -> "JoinToken":
        """Return the short form of this token, which only identifies the cluster."""
        return JoinToken(self.authority, "", "")

    @classmethod
    def parse(cls, text: str) -> "JoinToken":
        """Parse a join token.

        Raises:
            InvalidToken: The text is not a valid join token.
        """
        match = PATTERN.fullmatch(text.strip())
        if match is None:
            raise InvalidToken(
                "a join token looks like edge1::<64 hex digits>::<6 characters>.<16 characters>. "
                "Use the whole line that `edgekube token add` prints"
            )
        return cls(*match.groups(""))

    @classmethod
    def read(cls, file: Path) -> "JoinToken":
        """Read the token from the file that `--token-file` names.

        Raises:
            InvalidToken: The file is unreadable or does not contain a token.
        """
        try:
            return cls.parse(read_user_text(file))
        except OSError as error:
            raise InvalidToken(f"--token-file {file}: {error.strerror}") from error
        except (InvalidToken, UnicodeError) as error:
            raise InvalidToken(f"--token-file {file}: {error}") from error

    @classmethod
    def new(cls, authority: str) -> "JoinToken":
        """Create a token with a random ID and secret for the CA whose hash is `authority`."""
        return cls(authority, *("".join(secrets.choice(ALPHABET) for _ in range(size)) for size in (6, 16)))


def build_token_secret(
    token: JoinToken, *, description: str, expiration: str = "", terms: Mapping[str, str] | None = None
) -> core_v1.Secret:
    """Build the bootstrap token Secret that makes the server accept a join token.

    Args:
        token: The join token.
        description: A description of the token for administrators.
        expiration: The expiration time in RFC 3339 format, or "" if the token never expires.
        terms: Additional entries for the Secret that restrict the token, such as the number of times that it
            can be used or the node names that it is valid for.
    """
    data = {
        "token-id": token.id,
        "token-secret": token.secret,
        "usage-bootstrap-authentication": "true",
        "usage-bootstrap-signing": "false",
        "description": description,
        "expiration": expiration,
        **(terms or {}),
    }
    return core_v1.Secret(
        metadata=meta_v1.ObjectMeta(
            namespace=token.key.namespace, name=token.key.name, labels={LABEL: "true"}
        ),
        type=SECRET_TYPE,
        string_data={name: value for name, value in data.items() if value},
    )
