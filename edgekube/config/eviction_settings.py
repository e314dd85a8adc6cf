"""Parses eviction thresholds in the format of the kubelet configuration.

A threshold maps an eviction signal, such as `memory.available`, to a quantity or a percentage of the
capacity.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from edgekube.api import quantity
from edgekube.lib.errors import EdgekubeError

MEMORY = "MemoryPressure"
DISK = "DiskPressure"
PIDS = "PIDPressure"
SIGNALS: Mapping[str, tuple[str, str]] = {
    "memory.available": (MEMORY, "memory"),
    "nodefs.available": (DISK, "ephemeral-storage"),
    "nodefs.inodesFree": (DISK, "inodes"),
    "imagefs.available": (DISK, "ephemeral-storage"),
    "imagefs.inodesFree": (DISK, "inodes"),
    "pid.available": (PIDS, "pids"),
}
"""The node condition and the resource name for each eviction signal, in the order of handling."""
DEFAULT_HARD_THRESHOLDS: Mapping[str, str] = {
    "memory.available": "50Mi",
    "nodefs.available": "5%",
    "nodefs.inodesFree": "5%",
    "imagefs.available": "5%",
    "imagefs.inodesFree": "5%",
}
"""The default hard eviction thresholds.

The disk space thresholds are those of k3s, and the inode thresholds are the kubelet's. The memory threshold
is half of the kubelet's 100Mi, which would be a quarter of the usable memory of a 512 MB board.
"""


class BadThreshold(EdgekubeError):
    """An eviction threshold has an unknown signal, an invalid amount, or no grace period."""


@dataclass(frozen=True, slots=True)
class Amount:
    """An amount of a resource, either in units (bytes, inodes or processes) or as a fraction of capacity."""

    units: int = 0
    share: float = 0.0

    def of(self, capacity: int) -> int:
        """Return this amount in bytes, inodes or processes, resolving a fraction against `capacity`."""
        return int(capacity * self.share) if self.share else self.units


@dataclass(frozen=True, slots=True)
class Threshold:
    """An eviction threshold for one signal.

    The threshold is met when less than `amount` has been available for `grace` seconds. For a hard threshold,
    `grace` is None.
    """

    signal: str
    amount: Amount
    grace: float | None = None
    reclaim: Amount = Amount()
    """The amount that must be available above the threshold before eviction stops."""

    @property
    def condition(self) -> str:
        """The node condition that is set when this eviction threshold is met."""
        return SIGNALS[self.signal][0]

    @property
    def resource(self) -> str:
        """The name of the resource that this eviction signal measures, for use in messages."""
        return SIGNALS[self.signal][1]


@dataclass(frozen=True, slots=True, kw_only=True)
class EvictionSettings:
    """The kubelet's eviction settings, such as evictionHard and evictionSoft. Durations are in seconds."""

    hard: Mapping[str, str] = field(default_factory=lambda: DEFAULT_HARD_THRESHOLDS)
    soft: Mapping[str, str] = field(default_factory=dict)
    soft_grace: Mapping[str, float] = field(default_factory=dict)
    minimum_reclaim: Mapping[str, str] = field(default_factory=dict)
    transition: float = 300.0
    """The time for which the pressure must be gone before the node clears its pressure condition."""
    max_pod_grace: float = 0.0
    """The maximum termination grace period of a pod that is evicted because of a soft threshold."""
    period: float = 10.0
    """The interval between checks of the thresholds."""

    def thresholds(self) -> tuple[Threshold, ...]:
        """Parse and return all hard and soft thresholds.

        Raises:
            BadThreshold: A threshold is invalid.
        """
        found = []
        for table, hard in ((self.hard, True), (self.soft, False)):
            for signal, text in table.items():
                amount = parse_amount(signal, text)
                if not amount.units and not amount.share:
                    continue  # The values 0 and 0% disable a threshold.
                if not hard and signal not in self.soft_grace:
                    raise BadThreshold(
                        f"grace period must be specified for the soft eviction threshold {signal}"
                    )
                reclaim = parse_amount(signal, self.minimum_reclaim.get(signal, "0"))
                found.append(Threshold(signal, amount, None if hard else self.soft_grace[signal], reclaim))
        return tuple(found)


def parse_amount(signal: str, text: str) -> Amount:
    """Parse the amount of an eviction threshold, such as `100Mi` or `15%`.

    Raises:
        BadThreshold: The signal is unknown or the amount is invalid.
    """
    if signal not in SIGNALS:
        raise BadThreshold(
            f"unsupported eviction signal {signal}. The supported signals are {', '.join(SIGNALS)}"
        )
    try:
        if text.endswith("%"):
            share = float(text[:-1]) / 100
            if not 0 <= share <= 1:
                raise BadThreshold(f"eviction percentage threshold {signal} must be >= 0% and <= 100%")
            return Amount(share=share)
        units = quantity.value(text)
    except (ValueError, quantity.InvalidQuantity) as error:
        raise BadThreshold(
            f"eviction threshold {signal}: {text!r} is neither a quantity nor a percentage"
        ) from error
    if units < 0:
        raise BadThreshold(f"eviction threshold {signal} must be positive")
    return Amount(units)
