"""Wear, errors and speed of disks: eMMC's life time registers, NVMe's SMART log, ext4's counters. Blocking."""

import contextlib
import ctypes
import errno
import fcntl
import os
import struct
import time
from pathlib import Path
from typing import NamedTuple

from edgekube.board.system_files import SystemFiles, read, read_number

SD_FULL_WRITES = 300
"""SD cards do not report wear. Assumed: cells that last 1,000 erasures, and three of them for what is written once."""
EMMC_RESERVE_USED = {2: 80, 3: 90}
"""Percent of the spare blocks, by PRE_EOL_INFO (JESD84-B51, 7.4.23)."""
NVME_IOCTL_ADMIN_CMD = 0xC0484E41
NVME_GET_LOG_PAGE = 2
NVME_SMART_LOG = 2
SMART_BYTES = 512
NVME_SPARE_LOW = 0x1
NVME_DEGRADED_OR_READONLY = 0xC
"""Bits of Critical Warning (NVM Express Base Specification, "SMART / Health Information")."""
SLOW_SYNC_SECONDS = 0.5


class Filesystem(NamedTuple):
    """A mounted file system, and the /sys folders of its partition and disk (None: it is on no disk)."""

    mount_point: str
    is_readonly: bool
    partition: Path | None = None
    disk: Path | None = None


class DiskWear(NamedTuple):
    """What a disk says of its life; None: unknown."""

    percent: int | None = None
    is_estimate: bool = False
    written_bytes: int | None = None
    media_errors: int = 0
    is_failing: bool = False


def filesystem_of(files: SystemFiles, path: Path) -> Filesystem:
    """Return the file system that an absolute path without symbolic links is on (proc_pid_mountinfo(5))."""
    above = {str(each).replace(" ", "\\040") for each in (path, *path.parents)}
    rows = (line.split() for line in reversed(files.text("/proc/self/mountinfo").splitlines()))
    row = max(
        (row for row in rows if len(row) > 8 and row[4] in above), key=lambda row: len(row[4]), default=None
    )
    if row is None:
        return Filesystem("/", is_readonly=False)
    # Since Linux 6.15 ext4 stays "rw" after an error, and says emergency_ro.
    is_readonly = not {"ro", "emergency_ro", "shutdown"}.isdisjoint(f"{row[5]},{row[-1]}".split(","))
    # The number of a btrfs is no disk's.
    links = (
        files.path(f"/sys/dev/block/{row[2]}"),
        files.path(f"/sys/class/block/{Path(row[-2]).name or '-'}"),
    )
    partition = next((link.resolve() for link in links if link.exists()), None)
    if partition is None:
        return Filesystem(row[4], is_readonly)
    below = partition
    while lower := sorted(below.glob("slaves/*")):  # LUKS, LVM
        below = lower[0].resolve()
    return Filesystem(
        row[4], is_readonly, partition, below.parent if (below / "partition").exists() else below
    )


def refuses_writes(folder: Path) -> bool:
    """Try a write: Debian's Linux 6.1 stops ext4 after an error and says nothing of it in the mount table."""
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
    # 0x01 is 0 to 10 %, for each of two kinds of cells.
    step = max((int(word, 16) for word in read(disk / "device/life_time").split()), default=0)
    reserve = EMMC_RESERVE_USED.get(read_number(disk / "device/pre_eol_info"), 0)
    return DiskWear(max(10 * (step - 1), reserve) if step or reserve else None, written_bytes=written)


def read_smart(device: Path) -> bytes:
    """Return an NVMe drive's SMART log; raises OSError."""
    page = ctypes.create_string_buffer(SMART_BYTES)
    wanted = (SMART_BYTES // 4 - 1) << 16 | NVME_SMART_LOG
    # struct nvme_passthru_cmd: opcode, nsid, addr, data_len, cdw10.
    command = struct.pack(
        "=B3xI16xQ4xII28x", NVME_GET_LOG_PAGE, 0xFFFFFFFF, ctypes.addressof(page), SMART_BYTES, wanted
    )
    with device.open("rb", buffering=0) as file:
        if status := fcntl.ioctl(file, NVME_IOCTL_ADMIN_CMD, bytearray(command)):
            raise OSError(f"{device}: NVMe status {status:#x}")
    return page.raw


def parse_smart(page: bytes) -> DiskWear:
    """Read an NVMe SMART log."""
    warning, used, units, errors = struct.unpack_from("<B4xB42xQ104xI", page)
    return DiskWear(
        max(used, 100 if warning & NVME_SPARE_LOW else 0),
        written_bytes=min(units * 512_000, 1 << 62),
        media_errors=errors,
        is_failing=bool(warning & NVME_DEGRADED_OR_READONLY),
    )


def measure_sync(file: Path) -> float | None:
    """Return the seconds that 4 KiB take to be durable, of a slow disk the best of three; None if it cannot write."""
    times: list[float] = []
    with (
        contextlib.suppress(OSError),
        os.fdopen(os.open(file, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as probe,
    ):
        while len(times) < 3 and min(times, default=SLOW_SYNC_SECONDS) >= SLOW_SYNC_SECONDS:
            begun = time.monotonic()
            os.pwrite(probe.fileno(), bytes(4096), 0)
            os.fdatasync(probe)
            times.append(time.monotonic() - begun)
    return min(times, default=None)
