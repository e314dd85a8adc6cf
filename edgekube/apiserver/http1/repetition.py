"""Recognizes, without parsing it, a request that is the last GET of its connection but for the object's name."""

import re
from dataclasses import dataclass

from edgekube.apiserver.repeated_get import RepeatedGet

NAME = re.compile(rb"[a-z0-9][a-z0-9.-]{0,252}")
"""Names that are the same in a URL, and cannot end its path."""
_GET = re.compile(rb"(GET [^ ?]*/)%b([ ?].*)" % NAME.pattern, re.DOTALL)
MAX_MISSES = 8
"""Requests in a row that repeat none, after which only one in so many prepares for it."""


def is_worth_preparing(misses: int) -> bool:
    """Whether to prepare for a repetition after so many requests that were none: it costs a third of a GET."""
    return misses < MAX_MISSES or misses % MAX_MISSES == 0


@dataclass(frozen=True, slots=True)
class Repetition:
    """The bytes of a request `before` and `after` the name, and the `head` of its answer up to the length."""

    before: bytes
    after: bytes
    get: RepeatedGet
    head: bytes
    until: float
    """On the event loop's clock."""

    @classmethod
    def of(cls, request: bytes, get: RepeatedGet, *, head: bytes, until: float) -> "Repetition | None":
        """Return it for the bytes of a whole request; None unless its path ends in a plain name."""
        found = _GET.fullmatch(request)
        return None if found is None else cls(found[1], found[2], get, head, until)

    def answer(self, request: bytes, now: float) -> bytes | None:
        """Return head and body of the answer; None for a request that has to go the whole way."""
        if now > self.until or not (request.startswith(self.before) and request.endswith(self.after)):
            return None
        name = request[len(self.before) : -len(self.after)]
        body = self.get.answer(name.decode()) if NAME.fullmatch(name) else None
        return None if body is None else b"%b%d\r\n\r\n%b" % (self.head, len(body), body)
