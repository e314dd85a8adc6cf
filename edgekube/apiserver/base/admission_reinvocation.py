"""Decides which mutating webhooks and policies run a second time after the object has changed.

A webhook with `reinvocationPolicy: IfNeeded` runs once more if a later webhook changed the object, or if
anything else changed it after the last webhook. The same rule applies to policies. A webhook or policy that
was skipped in the first pass is also skipped in the second. See "Reinvocation policy" in the Kubernetes
documentation.
"""

from collections.abc import Hashable
from dataclasses import dataclass, field

import msgspec

from edgekube.lib.json_types import JsonObject


@dataclass(slots=True)
class ReinvocationContext:
    """Tracks which mutating webhooks or policies ran for one write, and which must run again."""

    ran: set[Hashable] = field(default_factory=set)
    """The webhooks or policies that ran and have the reinvocation policy IfNeeded."""
    due: set[Hashable] = field(default_factory=set)
    """The members of `ran` whose result was changed by a later webhook or policy."""
    output: bytes = b""
    """The object as JSON after the last webhook or policy ran."""

    def note(self, key: Hashable, *, changed: bool, again: bool) -> None:
        """Record that a webhook or policy ran.

        Args:
            key: Identifies the webhook or policy.
            changed: Whether it changed the object.
            again: Whether its reinvocation policy is IfNeeded.
        """
        if changed:
            self.due |= self.ran
        if again:
            self.ran.add(key)

    def ended(self, obj: JsonObject) -> None:
        """Remember the object's state after the first pass of mutating webhooks or policies.

        This does nothing unless a webhook or policy with `reinvocationPolicy: IfNeeded` has run.
        """
        if self.ran:
            self.output = msgspec.json.encode(obj)

    def needed(self, obj: JsonObject) -> set[Hashable]:
        """Return the keys of the mutating webhooks or policies that must run again for this object."""
        if self.ran and msgspec.json.encode(obj) != self.output:
            return self.due | self.ran
        return self.due
