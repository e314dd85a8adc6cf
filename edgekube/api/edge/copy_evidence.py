"""Derives the age of a standby copy from its primary's last confirmation.

A primary confirms a copy whenever it has updated it or has found it unchanged. The hub (the server component
that talks to agents) keeps these confirmations in memory, so that an idle volume causes no writes. Their ages
come from monotonic clocks. The functions in this module do no I/O.
"""

import zlib
from collections.abc import Callable, Mapping

from edgekube.api.edge.local_volumes import LocalVolume, StandbyCopy
from edgekube.lib.clock import parse_time

GRACE_SECONDS = 60
"""The time that a confirmation may need to reach the hub."""
MAX_CURRENT_SECONDS = 300
"""An older check does not show that a copy is current, even if the interval is longer."""

CopyAges = Callable[[LocalVolume], Mapping[str, float]]
"""Returns the seconds since each confirmed copy of a volume was equal to its data, by standby node."""


def no_confirmations(_volume: LocalVolume) -> Mapping[str, float]:
    """Return no ages, for components that run without a hub."""
    return {}


def copy_id(volume: LocalVolume, standby: str) -> int:
    """Return the number that identifies a copy of the current epoch in a confirmation."""
    return zlib.crc32(f"{volume.metadata.uid}/{volume.spec.epoch}/{standby}".encode())


def copy_age(copy: StandbyCopy, confirmed: Mapping[str, float], *, now: float) -> float | None:
    """Return the seconds since a copy was last known to equal the data, or None if that is unknown.

    A restarted server has no confirmation from an offline primary, and uses the stored time of the copy.
    """
    if copy.node in confirmed:
        return confirmed[copy.node]
    stored = parse_time(copy.time)
    return now - stored if 0 < stored <= now else None


def is_current(volume: LocalVolume, copy: StandbyCopy, *, confirmed: Mapping[str, float]) -> bool:
    """Return whether a recent check has found a copy unchanged."""
    limit = min(volume.spec.copy_interval_seconds, MAX_CURRENT_SECONDS) + GRACE_SECONDS
    return copy.is_current and not copy.error and copy.node in confirmed and confirmed[copy.node] <= limit


def stale_after_seconds(volume: LocalVolume) -> int:
    """Return the age at which a copy is stale."""
    return 2 * volume.spec.copy_interval_seconds + GRACE_SECONDS
