"""Define how a check feeds the server's list of problems."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from edgekube.client.control.object_cache import Lister
from edgekube.lib.problems import Problem


@dataclass(frozen=True, slots=True, kw_only=True)
class Check:
    """A function that finds problems in the leader's caches.

    Attributes:
        find: Returns all current findings, each with a subject. It must not block.
        inputs: The caches that `find` reads. It runs when all are synced, and again after one has changed.
        grace_seconds: The time for which a finding must last before it is listed.
        interval_seconds: The time after which `find` runs again although no input has changed.
    """

    name: str
    find: Callable[[], Iterable[Problem]]
    inputs: Sequence[Lister[Any]] = ()
    grace_seconds: float = 0.0
    interval_seconds: float | None = None
