"""Read a board's supply voltage, temperature, and disk, Wi-Fi and clock status.

The values come from the kernel and the firmware. Brief voltage dips and failed writes are counted in the
kernel log, because no other counter records them. The functions in this module block.
"""

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from edgekube.host.board.base import has_written
from edgekube.host.board.disk_health import (
    SLOW_SYNC_SECONDS,
    DiskWear,
    filesystem_of,
    measure_sync,
    read_wear,
    refuses_writes,
)
from edgekube.host.board.stats import temperature, written_bytes
from edgekube.host.board.system_files import SystemFiles, read, read_number

THROTTLED = (
    "/sys/devices/platform/soc/soc:firmware/get_throttled",
    "/sys/devices/platform/soc@107c000000/soc@107c000000:firmware/get_throttled",
    "/sys/devices/platform/firmware/get_throttled",
)
UNDERVOLTAGE_BIT = 0x1
THROTTLED_BITS = 0xE
"""The Raspberry Pi firmware's status bits for a currently active frequency cap, throttling or soft
temperature limit.
"""
SINCE_BOOT_SHIFT = 16
"""The bit offset of the "has occurred since boot" flags in the Raspberry Pi firmware's throttling status."""
WEAR_SECONDS = 3600.0
FIRST_SYNC_SECONDS = 300.0
"""The delay before the disk's sync time is first measured. The disk is busy right after a start."""
SYNC_SECONDS = 3600.0
"""The shortest interval between sync time measurements. Each one is a write, so an idle disk gets none."""
SLOW_SYNC_AGAIN_SECONDS = 600.0
"""The delay before the sync time is measured again after a slow result."""
WIRELESS = re.compile(r"^ *\S+: +\w+ +\d+\.? +(-\d\d)\b", re.MULTILINE)
"""Matches the signal level in /proc/net/wireless. A disconnected interface reports -256 or 0."""

UNDERVOLTAGE = "undervoltage"
RECORD = re.compile(
    rb"^[0-7],\d+,(\d+),[^;\n]*;(?:(?:hwmon hwmon\d+: )?Under-?voltage detected"
    rb"|(?:blk_update_request: )?(?:I/O|critical medium|timeout) error, dev (\w+), sector \d+ op 0x[012]:)",
    re.MULTILINE,
)
"""Matches the relevant records (Documentation/ABI/testing/dev-kmsg).

A pod cannot forge one, because user space messages have priorities above 7, and names that a pod chooses
never start a message. Only reads, writes and flushes count, because many USB adapters fail every discard.
"""
RECORD_BYTES = 8192
MAX_RECORDS = 20_000


class Occurrences(NamedTuple):
    """The number of times that an event appears in the kernel log, and when it last appeared.

    The time is in seconds since boot.
    """

    total: int = 0
    last: float = -float("inf")


class KernelLog:
    """Reads /dev/kmsg incrementally, starting at the oldest record that the kernel still has.

    Like RECORD, `pattern` must capture the time of a record and the name of a device.
    """

    def __init__(self, device: Path, pattern: re.Pattern[bytes] = RECORD) -> None:
        self._pattern = pattern
        self._device = device
        self._descriptor = -1
        self._found: dict[str, Occurrences] = {}

    def read(self) -> dict[str, Occurrences]:
        """Return the counts of undervoltage events and disk I/O errors in the kernel log.

        The keys are UNDERVOLTAGE and the names of the failing disks. The result is empty if the log is not
        accessible.
        """
        for record in self._records():
            for match in self._pattern.finditer(record):
                key = match[2].decode() if match[2] else UNDERVOLTAGE
                self._found[key] = Occurrences(
                    self._found.get(key, Occurrences()).total + 1, int(match[1]) / 1e6
                )
        return self._found

    def skip_loop_devices(self) -> None:
        """Discard the errors of loop devices so far, because other files had those devices before."""
        self._found = {key: found for key, found in self.read().items() if not key.startswith("loop")}

    def _records(self) -> Iterator[bytes]:
        for _ in range(MAX_RECORDS):
            try:
                if self._descriptor < 0:
                    self._descriptor = os.open(self._device, os.O_RDONLY | os.O_NONBLOCK)
                record = os.read(self._descriptor, RECORD_BYTES)
            except BrokenPipeError:
                continue  # Some records were overwritten before they were read.
            except OSError:
                return
            if not record:
                return
            yield record


class HealthSample(NamedTuple):
    """One reading of a board's health. `uptime` is in seconds, and None means not available."""

    uptime: float = 0.0
    temperature: float | None = None
    under_voltage: Occurrences | None = None
    is_throttled: bool = False
    was_throttled: bool = False
    """Whether the CPU was throttled at any time since boot."""
    wear: DiskWear = DiskWear()
    """The disk wear. If the system and the data are on different disks, this is the more worn disk."""
    readonly_mount: str = ""
    """The mount point of the agent's data if it is not writable, otherwise ""."""
    io_errors: Occurrences = Occurrences()
    filesystem_errors: int = 0
    """The number of errors that ext4 has recorded since the last fsck."""
    sync_seconds: float | None = None
    wifi_dbm: int | None = None
    is_watchdog_inactive: bool = False
    """Whether the hardware watchdog is unused. This is always false on PCs, where that is normal."""
    clock_synced_at: int | None = None
    """The time of the last successful synchronization by systemd-timesyncd, in Unix seconds."""


class HealthSensors:
    """Reads a machine's health sensors. `data_dir` is the agent's data directory on that machine."""

    def __init__(self, files: SystemFiles, data_dir: Path) -> None:
        self._files = files
        self._data_dir = data_dir
        self._log = KernelLog(files.path("/dev/kmsg"))
        self._last = HealthSample()
        self._wear_due = 0.0
        self._sync_due: float | None = None
        self._written_bytes = 0

    def read(self) -> HealthSample:
        """Return the board's current health readings.

        Readings that put load on the disk are refreshed only rarely.
        """
        files = self._files
        if self._sync_due is None:  # This is the first reading.
            self._log.skip_loop_devices()
        logged = self._log.read()
        uptime = float(files.text("/proc/uptime").partition(" ")[0] or 0)
        flags = _throttled_flags(files)
        data = filesystem_of(files, self._data_dir)
        filesystems = {each.partition: each for each in (filesystem_of(files, Path("/")), data)}
        wear = self._last.wear
        if uptime >= self._wear_due:
            self._wear_due = uptime + WEAR_SECONDS
            wear = max((read_wear(files, each) for each in filesystems.values()), key=_severity)
        errors = [
            logged.get(disk.name, Occurrences())
            for disk in {each.disk for each in filesystems.values()}
            if disk
        ]
        is_throttled = bool(flags & THROTTLED_BITS) or _is_thermally_throttled(files)
        wifi = WIRELESS.search(files.text("/proc/net/wireless"))
        sample = HealthSample(
            uptime=uptime,
            temperature=temperature(files),
            under_voltage=self._under_voltage(logged.get(UNDERVOLTAGE, Occurrences()), flags, uptime),
            is_throttled=is_throttled,
            was_throttled=is_throttled
            or self._last.was_throttled
            or bool(flags >> SINCE_BOOT_SHIFT & THROTTLED_BITS),
            wear=wear,
            readonly_mount=data.mount_point if data.is_readonly else "",
            io_errors=Occurrences(
                sum(each.total for each in errors), max(each.last for each in (*errors, Occurrences()))
            ),
            filesystem_errors=sum(
                read_number(files.path(f"/sys/fs/ext4/{each.name}/errors_count"))
                for each in filesystems
                if each
            ),
            sync_seconds=self._sync_seconds(uptime),
            wifi_dbm=int(wifi[1]) if wifi else None,
            is_watchdog_inactive=files.text("/sys/class/watchdog/watchdog0/state") == "inactive"
            and files.exists("/proc/device-tree/model"),
            clock_synced_at=files.modified_ns("/run/systemd/timesync/synchronized") // 10**9 or None,
        )
        self._last = (
            sample._replace(readonly_mount=data.mount_point) if self._has_stopped_writing(sample) else sample
        )
        return self._last

    def _has_stopped_writing(self, sample: HealthSample) -> bool:
        last = self._last
        has_new_errors = (sample.io_errors, sample.filesystem_errors) != (
            last.io_errors,
            last.filesystem_errors,
        )
        return (has_new_errors or bool(last.readonly_mount)) and refuses_writes(
            self._files.path(str(self._data_dir))
        )

    def _under_voltage(self, logged: Occurrences, flags: int, uptime: float) -> Occurrences | None:
        is_low = bool(flags & UNDERVOLTAGE_BIT) or _undervoltage_alarm(self._files)
        before = self._last.under_voltage or Occurrences()
        total = max(logged.total, before.total, int(is_low), flags >> SINCE_BOOT_SHIFT & UNDERVOLTAGE_BIT)
        if not total and not self._files.text("/proc/device-tree/model").startswith("Raspberry Pi"):
            return None
        return Occurrences(total, uptime if is_low else max(logged.last, before.last))

    def _sync_seconds(self, uptime: float) -> float | None:
        if self._sync_due is None:
            self._sync_due = uptime + FIRST_SYNC_SECONDS
        folder = self._files.path(str(self._data_dir))
        before = self._written_bytes
        with suppress(OSError):
            self._written_bytes = written_bytes(self._files, folder)
        # A slow disk is measured even if it has become idle, so that its warning can end.
        was_slow = (self._last.sync_seconds or 0) >= SLOW_SYNC_SECONDS
        if uptime < self._sync_due or not (was_slow or has_written(before, self._written_bytes)):
            return self._last.sync_seconds
        seconds = measure_sync(folder / "sync-probe")
        self._sync_due = uptime + (
            SLOW_SYNC_AGAIN_SECONDS if (seconds or 0) >= SLOW_SYNC_SECONDS else SYNC_SECONDS
        )
        return seconds


def _severity(wear: DiskWear) -> tuple[bool, int, int]:
    return wear.is_failing, -1 if wear.percent is None else wear.percent, wear.written_bytes or 0


def _is_thermally_throttled(files: SystemFiles) -> bool:
    """Return whether the kernel's thermal framework is limiting the CPU frequency.

    This is how boards other than the Raspberry Pi throttle.
    """
    devices = files.glob("/sys/class/thermal/cooling_device*")
    return any("cpufreq" in read(each / "type") and read_number(each / "cur_state") for each in devices)


def _throttled_flags(files: SystemFiles) -> int:
    """Return the Raspberry Pi firmware's throttling status bits, or 0 on other machines."""
    text = files.first(*THROTTLED)
    try:
        return int(text, 16) if text else 0
    except ValueError:
        return 0


def _undervoltage_alarm(files: SystemFiles) -> bool:
    """Return whether the Raspberry Pi's voltage sensor reports undervoltage (hwmon driver rpi_volt)."""
    sensors = (name.parent for name in files.glob("/sys/class/hwmon/hwmon*/name") if read(name) == "rpi_volt")
    return any(read(sensor / "in0_lcrit_alarm") == "1" for sensor in sensors)
