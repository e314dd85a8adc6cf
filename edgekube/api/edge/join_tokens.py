"""Terms of a join token: its end, its uses and the boards it is for, as its bootstrap token Secret has them. Pure."""

import base64
import hmac
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime

from edgekube.lib.clock import parse_time

NAMESPACE = "kube-system"
SECRET_PREFIX = "bootstrap-token-"  # noqa: S105 - This is the prefix of a name, not a secret.
SECRET_TYPE = "bootstrap.kubernetes.io/token"  # noqa: S105 - the type's name
LABEL = "edgekube.io/join-token"
"""Label of Secrets that are kept after their end, so that a late board can be told when that was."""
KEPT_SECONDS = 90 * 86400.0
USES = "uses"
USED_BY = "used-by"
NODE_NAMES = "node-names"
SERIALS = "serials"
"""Keys of the Secret besides Kubernetes' own; lists have commas between their items."""


@dataclass(frozen=True, slots=True)
class TokenTerms:
    """The decoded data of a token's Secret."""

    fields: Mapping[str, str]

    @classmethod
    def parse(cls, data: Mapping[str, str]) -> "TokenTerms":
        """Read a Secret's `data`."""
        return cls({name: base64.b64decode(value).decode(errors="replace") for name, value in data.items()})

    @property
    def id(self) -> str:
        """The token's public part."""
        return self.fields.get("token-id", "")

    @property
    def uses(self) -> int | None:
        """How many boards may join with it; None: any number."""
        text = self.fields.get(USES, "")
        if not text:
            return None
        return int(text[:9]) if text.isdecimal() else 0

    @property
    def is_used_up(self) -> bool:
        """Whether as many boards have joined with it as may."""
        return self.uses is not None and len(self.listed(USED_BY)) >= self.uses

    @property
    def end(self) -> float | None:
        """When it expires, Unix seconds; None for never, 0 if the time is invalid."""
        text = self.fields.get("expiration", "")
        return parse_time(text) if text else None

    def listed(self, key: str) -> tuple[str, ...]:
        """Return the items of USED_BY (IDs of requests), NODE_NAMES or SERIALS."""
        return tuple(filter(None, self.fields.get(key, "").split(",")))

    def matches(self, bearer: str) -> bool:
        """Tell whether `<id>.<secret>` is this token, and the token is enabled."""
        own = f"{self.id}.{self.fields.get('token-secret', '')}"
        enabled = self.fields.get("usage-bootstrap-authentication") == "true"
        return hmac.compare_digest(own.encode(), bearer.encode()) and enabled

    def exhaustion(self, now: float) -> tuple[str, str] | None:
        """Return reason and message if the token admits no board any more."""
        if self.end is not None and self.end <= now:
            when = datetime.fromtimestamp(self.end, UTC)
            return "TokenExpired", f"join token {self.id} expired on {when:%Y-%m-%d %H:%M} UTC"
        if self.is_used_up:
            return "TokenUsedUp", f"join token {self.id} is used up ({self.uses} of {self.uses} uses)"
        return None

    def objection(self, name: str, serial: str, *, now: float) -> tuple[str, str] | None:
        """Return reason and message if the token does not admit this board."""
        for key, value, what in ((NODE_NAMES, name, "name"), (SERIALS, serial, "serial number")):
            if self.listed(key) and value not in self.listed(key):
                return "TokenNotForBoard", f"join token {self.id} is for boards of another {what}"
        return self.exhaustion(now)
