"""Reads the expiration time and the usage restrictions of a join token.

A join token is stored as a Kubernetes bootstrap token Secret. This module does no I/O.
"""

import base64
import hmac
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime

from edgekube.lib.clock import parse_time

NAMESPACE = "kube-system"
SECRET_PREFIX = "bootstrap-token-"  # noqa: S105 - This is the prefix of a name, not a secret.
SECRET_TYPE = "bootstrap.kubernetes.io/token"  # noqa: S105 - a type name
LABEL = "edgekube.io/join-token"
"""The label of token Secrets that are retained after they expire.

A board that joins too late can then get an error message with the expiration time.
"""
RETENTION_SECONDS = 90 * 86400.0
"""The retention time for the Secret of an expired token, in seconds."""
SERVER_TOKEN_SECONDS = 900.0
"""The default lifetime of a token with which a server joins."""
USES = "uses"
"""The Secret key with the maximum number of boards that may join with the token."""
USED_BY = "used-by"
"""The Secret key with the comma-separated IDs of the join requests that used the token."""
NODE_NAMES = "node-names"
"""The Secret key with the comma-separated node names that may use the token."""
SUCCEEDS = "succeeds"
"""The Secret key that lets the token assign the names of removed nodes, each of them once.

It has the comma-separated UIDs of the join requests in the records of those names. See `node_names`.
"""
SERIALS = "serials"
"""The Secret key with the comma-separated serial numbers of the boards that may use the token."""


@dataclass(frozen=True, slots=True)
class TokenTerms:
    """The decoded data of a join token's Secret."""

    fields: Mapping[str, str]

    @classmethod
    def parse(cls, data: Mapping[str, str]) -> "TokenTerms":
        """Decode the Base64 values in the `data` field of a join token's Secret."""
        return cls({name: base64.b64decode(value).decode(errors="replace") for name, value in data.items()})

    @property
    def id(self) -> str:
        """The ID of the join token, which is its public part."""
        return self.fields.get("token-id", "")

    @property
    def uses(self) -> int | None:
        """The maximum number of boards that may use this join token, or None for no limit."""
        text = self.fields.get(USES, "")
        if not text:
            return None
        return int(text[:9]) if text.isdecimal() else 0

    @property
    def is_used_up(self) -> bool:
        """Whether the join token has been used the maximum number of times."""
        return self.uses is not None and len(self.listed(USED_BY)) >= self.uses

    @property
    def end(self) -> float | None:
        """The time at which the join token expires, as a Unix time.

        The value is None if the token never expires, and 0 if its expiration cannot be parsed.
        """
        text = self.fields.get("expiration", "")
        return parse_time(text) if text else None

    def listed(self, key: str) -> tuple[str, ...]:
        """Return the items of a comma-separated field in the join token's Secret.

        Args:
            key: The name of the field, such as `USED_BY`, `NODE_NAMES` or `SERIALS`.
        """
        return tuple(filter(None, self.fields.get(key, "").split(",")))

    def matches(self, bearer: str) -> bool:
        """Return whether this join token is enabled and equals the bearer token `<id>.<secret>`."""
        expected = f"{self.id}.{self.fields.get('token-secret', '')}"
        enabled = self.fields.get("usage-bootstrap-authentication") == "true"
        return hmac.compare_digest(expected.encode(), bearer.encode()) and enabled

    def unusable_reason(self, now: float) -> tuple[str, str] | None:
        """Return why the join token cannot be used, as a reason and a message.

        A token cannot be used once it has expired or reached its maximum number of uses. The result is None
        if the token can still be used.
        """
        if self.end is not None and self.end <= now:
            when = datetime.fromtimestamp(self.end, UTC)
            return "TokenExpired", f"join token {self.id} expired on {when:%Y-%m-%d %H:%M} UTC"
        if self.is_used_up:
            return "TokenUsedUp", f"join token {self.id} is used up ({self.uses} of {self.uses} uses)"
        return None

    def rejection_reason(self, name: str, serial: str, *, now: float) -> tuple[str, str] | None:
        """Check whether a board may join the cluster with this join token.

        Args:
            name: The node name that the board requests.
            serial: The serial number of the board.
            now: The current Unix time, in seconds.

        Returns:
            None if the board may join. Otherwise, a machine-readable reason such as "TokenNotForBoard" and a
            message for the user.
        """
        for key, value, description in ((NODE_NAMES, name, "name"), (SERIALS, serial, "serial number")):
            if self.listed(key) and value not in self.listed(key):
                return (
                    "TokenNotForBoard",
                    f"join token {self.id} is restricted to boards with a different {description}",
                )
        return self.unusable_reason(now)
