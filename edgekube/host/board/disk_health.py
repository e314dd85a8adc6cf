"""Read the wear, errors and speed of disks.

The data comes from the eMMC lifetime registers, the NVMe SMART log and the ext4 counters. The functions in
this module block.
"""

import contextlib
import ctypes
import errno
import fcntl
import os
import struct
import time
from pathlib import Path
from typing import NamedTuple

from edgekube.host.board.system_files import SystemFiles, read, read_number

SD_FULL_WRITES = 300
"""The assumed number of full writes that an SD card survives, because SD cards do not report wear.

This assumes 1,000 erase cycles and a write amplification of about three.
"""
EMMC_RESERVE_USED = {2: 80, 3: 90}
"""The percentage of spare blocks used, for each PRE_EOL_INFO value (JESD84-B51, 7.4.23)."""
NVME_IOCTL_ADMIN_CMD = 0xC0484E41
NVME_GET_LOG_PAGE = 2
NVME_SMART_LOG = 2
SMART_BYTES = 512
NVME_SPARE_LOW = 0x1
NVME_DEGRADED_OR_READONLY = 0xC
"""Bits of the Critical Warning field (NVM Express Base Specification, "SMART / Health Information")."""
SLOW_SYNC_SECONDS = 0.5


class Filesystem(NamedTuple):
    """A mounted file system and the sysfs directories of its partition and disk.

    `partition` and `disk` are None if the file system is not on a disk.
    """

    mount_point: str
    is_readonly: bool
    partition: Path | None = None
    disk: Path | None = None


class DiskWear(NamedTuple):
    """The wear and failure indicators of a disk. None means unknown."""

    percent: int | None = None
    is_estimate: bool = False
    written_bytes: int | None = None
    media_errors: int = 0
    is_failing: bool = False


def filesystem_of(files: SystemFiles, path: Path) -> Filesystem:
    """Return the file system that contains `path` (proc_pid_mountinfo(5)).

    The path must be absolute and must not contain symlinks.
    """
    ancestors = {str(each).replace(" ", "\\040") for each in (path, *path.parents)}
    entries = (line.split() for line in reversed(files.text("/proc/self/mountinfo").splitlines()))
    entry = max(
        (entry for entry in entries if len(entry) > 8 and entry[4] in ancestors),
        key=lambda row: len(row[4]),
        default=None,
    )
    if entry is None:
        return Filesystem("/", is_readonly=False)
    # Since Linux 6.15, ext4 stays "rw" after an error and adds the option emergency_ro.
    is_readonly = not {"ro", "emergency_ro", "shutdown"}.isdisjoint(f"{entry[5]},{entry[-1]}".split(","))
    # The device number of a btrfs file system does not belong to a disk, so also try the device name.
    links = (
        files.path(f"/sys/dev/block/{entry[2]}"),
        files.path(f"/sys/class/block/{Path(entry[-2]).name or '-'}"),
    )
    partition = next((link.resolve() for link in links if link.exists()), None)
    if partition is None:
        return Filesystem(entry[4], is_readonly)
    device = partition
    while lower := sorted(device.glob("slaves/*")):  # LUKS, LVM
        device = lower[0].resolve()
    return Filesystem(
        entry[4], is_readonly, partition, device.parent if (device / "partition").exists() else device
    )


def refuses_writes(folder: Path) -> bool:
    """Try to create a file in `folder`, and return True if the file system rejects the write.

    On Debian's Linux 6.1, ext4 stops writing after an error, but the mount table does not show it.
    """
    try:
        (folder / "write-probe").touch()
        (folder / "write-probe").unlink()
    except OSError as error:
        return error.errno in {errno.EROFS, errno.EIO}
    return False


def read_wear(files: SystemFiles, filesystem: Filesystem) -> DiskWear:
    """Return the wear of a file system's disk."""
    disk = filesystem.disk
    partition = filesystem.partition
    if disk is None or partition is None:
        return DiskWear()
    if disk.name.startswith("nvme"):
        with contextlib.suppress(OSError):
            return parse_smart(read_smart(files.path(f"/dev/{disk.name}")))
    written = read_number(files.path(f"/sys/fs/ext4/{partition.name}/lifetime_write_kbytes")) * 1024 or None
    size = read_number(disk / "size") * 512
    if read(disk / "device/type") == "SD" and written and size:
        return DiskWear(100 * written // (size * SD_FULL_WRITES), is_estimate=True, written_bytes=written)
    # The register has one value for each of two cell types. 0x01 means 0 to 10 % used.
    step = max((int(word, 16) for word in read(disk / "device/life_time").split()), default=0)
    reserve = EMMC_RESERVE_USED.get(read_number(disk / "device/pre_eol_info"), 0)
    return DiskWear(max(10 * (step - 1), reserve) if step or reserve else None, written_bytes=written)


def read_smart(device: Path) -> bytes:
    """Read the raw SMART log page of an NVMe drive.

    Raises:
        OSError: The device cannot be opened, or the command failed.
    """
    page = ctypes.create_string_buffer(SMART_BYTES)
    cdw10 = (SMART_BYTES // 4 - 1) << 16 | NVME_SMART_LOG
    # struct nvme_passthru_cmd: opcode, nsid, addr, data_len, cdw10.
    command = struct.pack(
        "=B3xI16xQ4xII28x", NVME_GET_LOG_PAGE, 0xFFFFFFFF, ctypes.addressof(page), SMART_BYTES, cdw10
    )
    with device.open("rb", buffering=0) as file:
        if status := fcntl.ioctl(file, NVME_IOCTL_ADMIN_CMD, bytearray(command)):
            raise OSError(f"cannot read the SMART log of {device}: NVMe status {status:#x}")
    return page.raw


def parse_smart(page: bytes) -> DiskWear:
    """Parse an NVMe SMART log page."""
    warning, used, units, errors = struct.unpack_from("<B4xB42xQ104xI", page)
    return DiskWear(
        max(used, 100 if warning & NVME_SPARE_LOW else 0),
        written_bytes=min(units * 512_000, 1 << 62),
        media_errors=errors,
        is_failing=bool(warning & NVME_DEGRADED_OR_READONLY),
    )


def measure_sync(file: Path) -> float | None:
    """Measure how many seconds it takes to write and sync 4 KiB to `file`.

    A slow disk is measured three times, and the best time is used. Return None if the write fails.
    """
    times: list[float] = []
    with (
        contextlib.suppress(OSError),
        os.fdopen(os.open(file, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as probe,
    ):
        while len(times) < 3 and min(times, default=SLOW_SYNC_SECONDS) >= SLOW_SYNC_SECONDS:
            started_at = time.monotonic()
            os.pwrite(probe.fileno(), bytes(4096), 0)
            os.fdatasync(probe)
            times.append(time.monotonic() - started_at)
    return min(times, default=None)
