"""Derives node conditions and metrics from the board's health readings.

The functions in this module do no I/O.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from edgekube.host.board.disk_health import SLOW_SYNC_SECONDS
from edgekube.host.board.health import HealthSample

HOT_CELSIUS = 80
WORN_PERCENT = 80
WEAK_DBM = -78
RECENT_DIP_SECONDS = 600.0
RECENT_ERROR_SECONDS = 86400.0

Finding = tuple[str, str] | None
"""The reason and message of a condition that is true, or None if it is false.

Messages contain no frequently changing values, because each change causes a write.
"""


class ConditionRule(NamedTuple):
    """The definition of a node condition that reports a hardware health problem.

    Attributes:
        find: Returns the problem in a sensor reading, or None if there is none.
        healthy_reason: The reason to report while the condition is false.
        onset_seconds: How long a problem must last before the condition becomes true.
        recovery_seconds: How long a problem must be gone before the condition becomes false.
    """

    find: Callable[[HealthSample], Finding]
    healthy_reason: str
    onset_seconds: float = 0.0
    recovery_seconds: float = 0.0


class ConditionState(NamedTuple):
    """The reported state of a hardware health condition.

    `differs_since` is the system uptime at which the sensor readings began to contradict that state, or None
    if they agree with it.
    """

    finding: Finding = None
    differs_since: float | None = None


def _voltage(sample: HealthSample) -> Finding:
    if sample.under_voltage and sample.uptime - sample.under_voltage.last < RECENT_DIP_SECONDS:
        return (
            "SupplyVoltageLow",
            "the supply voltage was too low within the last 10 minutes, which can corrupt the SD card",
        )
    return None


def _throttling(sample: HealthSample) -> Finding:
    if not sample.is_throttled:
        return None
    if _voltage(sample):
        return "ThrottledByVoltage", "the CPU is slowed down because the supply voltage is too low"
    return "ThrottledByHeat", "the CPU is slowed down because it is too hot"


def _heat(sample: HealthSample) -> Finding:
    is_hot = (sample.temperature or 0) >= HOT_CELSIUS
    return ("TemperatureHigh", f"the CPU has reached {HOT_CELSIUS} °C") if is_hot else None


def _wear(sample: HealthSample) -> Finding:
    percent = sample.wear.percent or 0
    if percent < WORN_PERCENT:
        return None
    if sample.wear.is_estimate:
        return (
            "WearEstimated",
            f"the SD card has used about {percent} % of its life, estimated from the bytes written to it",
        )
    return "WearReported", f"the disk reports that {percent} % of its lifetime is used up"


def _readonly(sample: HealthSample) -> Finding:
    message = (
        f"{sample.readonly_mount} is read-only, possibly after a disk error. Run journalctl -k for details"
    )
    return ("FilesystemIsReadOnly", message) if sample.readonly_mount else None


def _errors(sample: HealthSample) -> Finding:
    if sample.wear.is_failing:
        return "SmartWarning", "the NVMe drive reports that it is no longer reliable"
    if sample.uptime - sample.io_errors.last < RECENT_ERROR_SECONDS:
        return (
            "IOErrors",
            "the disk failed to read or write within the last day. Run journalctl -k for details",
        )
    if sample.filesystem_errors:
        return "FilesystemErrors", "the file system is damaged. Boot once with fsck.mode=force to repair it"
    return None


def _speed(sample: HealthSample) -> Finding:
    is_slow = (sample.sync_seconds or 0) >= SLOW_SYNC_SECONDS
    return (
        ("SyncSlow", f"a write takes more than {SLOW_SYNC_SECONDS} s to reach the disk") if is_slow else None
    )


def _wifi(sample: HealthSample) -> Finding:
    return (
        ("SignalWeak", f"the Wi-Fi signal is below {WEAK_DBM} dBm")
        if (sample.wifi_dbm or 0) < WEAK_DBM
        else None
    )


def _watchdog(sample: HealthSample) -> Finding:
    message = "the hardware watchdog is not active, so the board will not restart if it hangs"
    return ("WatchdogNotArmed", message) if sample.is_watchdog_inactive else None


CHECKS: Mapping[str, ConditionRule] = {
    "UnderVoltage": ConditionRule(_voltage, "NoUnderVoltage"),
    "Throttled": ConditionRule(_throttling, "NotThrottled", recovery_seconds=300),
    "HighTemperature": ConditionRule(_heat, "NoHighTemperature", onset_seconds=30, recovery_seconds=300),
    "FlashWorn": ConditionRule(_wear, "NoWearKnown"),
    "ReadonlyFilesystem": ConditionRule(_readonly, "FilesystemIsNotReadOnly"),
    "DiskErrors": ConditionRule(_errors, "NoDiskErrors"),
    # The onset is longer than the measurement interval, because one slow write during an image pull proves
    # nothing.
    "SlowDisk": ConditionRule(_speed, "NoSlowDisk", onset_seconds=900),
    "WatchdogInactive": ConditionRule(_watchdog, "NoInactiveWatchdog"),
    "WeakWifi": ConditionRule(_wifi, "NoWeakWifi", onset_seconds=120, recovery_seconds=300),
}


def advance(check: ConditionRule, state: ConditionState, *, sample: HealthSample) -> ConditionState:
    """Return a condition's state after a new health reading.

    Args:
        check: The definition of the condition.
        state: The condition's state after the previous reading.
    """
    finding = check.find(sample)
    if bool(finding) == bool(state.finding):
        return ConditionState(finding)
    since = sample.uptime if state.differs_since is None else state.differs_since
    if sample.uptime - since >= (check.onset_seconds if finding else check.recovery_seconds):
        return ConditionState(finding)
    return ConditionState(state.finding, since)


def verdicts(states: Mapping[str, ConditionState], sample: HealthSample) -> dict[str, tuple[bool, str, str]]:
    """Return the (status, reason, message) of each health condition, by condition type."""
    earlier = {
        "UnderVoltage": sample.under_voltage and sample.under_voltage.total,
        "Throttled": sample.was_throttled,
    }
    return {
        kind: (True, *state.finding)
        if state.finding
        else (
            False,
            CHECKS[kind].healthy_reason,
            "the problem is not present now, but it has occurred since boot" if earlier.get(kind) else "",
        )
        for kind, state in states.items()
    }


def health_metrics(sample: HealthSample) -> dict[str, float]:
    """Return the metrics for `node.board` in the stats summary, omitting unknown values."""
    found = {
        "underVoltageCount": sample.under_voltage.total if sample.under_voltage else None,
        "underVoltageSinceBoot": min(1, sample.under_voltage.total) if sample.under_voltage else None,
        "throttledSinceBoot": int(sample.was_throttled),
        "flashWearPercent": sample.wear.percent,
        "flashWrittenBytes": sample.wear.written_bytes,
        "diskErrors": sample.io_errors.total + sample.filesystem_errors + sample.wear.media_errors,
        "diskSyncSeconds": sample.sync_seconds and round(sample.sync_seconds, 4),
        "wifiSignalDbm": sample.wifi_dbm,
        "clockSyncTime": sample.clock_synced_at,
    }
    return {name: value for name, value in found.items() if value is not None}
