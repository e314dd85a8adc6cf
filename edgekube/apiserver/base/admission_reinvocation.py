"""
Reinvocation of mutating webhooks and policies after later changes (Kubernetes docs, "Reinvocation policy").

A webhook or policy with IfNeeded that ran runs again, once, if a later one of its sort changed the object, or
anything else did after all of its sort had run. One that did not run at first is not run then either.
"""

from collections.abc import Hashable
from dataclasses import dataclass, field

import msgspec

from edgekube.lib.json_types import JsonObject


@dataclass(slots=True)
class ReinvocationContext:
    """Which mutating webhooks or policies ran for one write, and which of them have to run again."""

    ran: set[Hashable] = field(default_factory=set)
    """Those that want it again, if that is needed."""
    due: set[Hashable] = field(default_factory=set)
    """Those after which another one changed the object."""
    output: bytes = b""
    """The object when the last one had run."""

    def note(self, key: Hashable, *, changed: bool, again: bool) -> None:
        """Record that one ran; `again` tells that its policy is IfNeeded."""
        if changed:
            self.due |= self.ran
        if again:
            self.ran.add(key)

    def ended(self, obj: JsonObject) -> None:
        """Record the object after all ran; next to free when none has IfNeeded."""
        if self.ran:
            self.output = msgspec.json.encode(obj)

    def needed(self, obj: JsonObject) -> set[Hashable]:
        """Return those that run again."""
        if self.ran and msgspec.json.encode(obj) != self.output:
            return self.due | self.ran
        return self.due
