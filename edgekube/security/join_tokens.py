"""
Join tokens: `edge1::<CA hash>::<id>.<secret>`.

The hash is the SHA-256 of the cluster CA's DER form, so a joining node knows it talks to the
right master before it has any certificate. `<id>.<secret>` is a Kubernetes bootstrap token, kept as
a Secret `bootstrap-token-<id>` in kube-system (Kubernetes docs, "Authenticating with Bootstrap Tokens").
`edge1::<CA hash>` alone has no secret: it tells a board which cluster to believe, and a person approves the board.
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
    """The text is not a join token."""


@dataclass(frozen=True, slots=True)
class JoinToken:
    """A join token's parts."""

    authority: str
    id: str
    secret: str

    def __str__(self) -> str:
        return f"edge1::{self.authority}::{self.bearer}".removesuffix("::")

    @property
    def bearer(self) -> str:
        """The bootstrap token; "" for none."""
        return f"{self.id}.{self.secret}" if self.id else ""

    @property
    def key(self) -> Key:
        """The Secret's key."""
        return Key("kube-system", f"bootstrap-token-{self.id}")

    @classmethod
    def parse(cls, text: str) -> "JoinToken":
        """Read a token; raises InvalidToken."""
        match = PATTERN.fullmatch(text.strip())
        if match is None:
            raise InvalidToken(
                "a join token looks like edge1::<64 hex digits>::<6 characters>.<16 characters>. "
                "Use the whole line that `edgekube token create` prints"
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
        """Make a token with fresh secrets for the CA of that hash."""
        return cls(authority, *("".join(secrets.choice(ALPHABET) for _ in range(size)) for size in (6, 16)))


def secret_of(
    token: JoinToken, *, description: str, expiration: str = "", terms: Mapping[str, str] | None = None
) -> core_v1.Secret:
    """Return the Secret that makes the server honour `token` until `expiration` (RFC 3339; "": for ever), on further `terms`."""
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
