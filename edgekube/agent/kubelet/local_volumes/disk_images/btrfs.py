"""Implements disk images with Btrfs on a loop device.

The kernel only mounts file systems that this node has written. Another node's data arrives as a stream of
file operations, which `btrfs receive` performs in a sandbox. The ioctls are defined in linux/btrfs.h.
"""

import asyncio
import contextlib
import fcntl
import os
import re
import shutil
import stat
import struct
import subprocess
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, NoReturn
from uuid import UUID

from edgekube.agent.kubelet.local_volumes import sandbox
from edgekube.agent.kubelet.local_volumes.disk_images import balloon
from edgekube.agent.kubelet.local_volumes.disk_images.base import DATA, SNAPSHOTS, DiskImageError
from edgekube.host.board.health import KernelLog, Occurrences
from edgekube.lib.aio import cancel_and_wait, finish_in_thread, open_in_thread, race
from edgekube.lib.debian_packages import install_command
from edgekube.lib.filesystem import mounts
from edgekube.lib.filesystem.beneath import remove_path
from edgekube.lib.filesystem.disk_usage import BLOCK_BYTES
from edgekube.lib.filesystem.files import closing_descriptor, opened_folder, private_folder, sync_file_system
from edgekube.lib.process.expendable import BACKGROUND, KILLED, URGENT, killed_message
from edgekube.lib.process.liveness import unless_hung
from edgekube.lib.process.programs import run_program

SEARCH_PATH = f"{sandbox.SEARCH_PATH}:/usr/sbin:/sbin"
MKFS_OPTIONS = (
    "--quiet",
    "--nodiscard",
    "--sectorsize=4096",
    "--nodesize=4096",
    "--mixed",
    "-msingle",
    "-dsingle",
)
"""Small nodes without a duplicate halve the flash writes of a database.

Without mixed block groups, the balloon can leave no room for metadata while there is room for data.
"""
MOUNT_OPTIONS = "loop,nodev,noatime,nodiscard,nossd"
MIN_IMAGE_BYTES = 1 << 30
MAX_IMAGE_BYTES = 15 << 40
"""ext4 limits a file to 16 TiB."""
SCRUB_BYTES_PER_SECOND = 8 << 20
HOLE_SCRUB_BYTES_PER_SECOND = 128 << 20
SCRUB_POLL_SECONDS = 0.5
MIN_ROOM_BYTES = 8 << 20
MAX_TRAPPED_BYTES = 64 << 20
CHUNK_BYTES = 1 << 16
SECTOR_BYTES = 4096
UUID_OFFSET = 0x10020
SUBVOLUME_INODE = 256
READ_ONLY_FLAG = 1
IOC_GET_SUBVOL_INFO = 0x81F8943C
IOC_SCRUB_PROGRESS = 0xC400941D
IOC_GET_DEV_STATS = 0xC4089434
_METADATA_ERROR = re.compile(
    rb"^[0-7],\d+,(\d+),[^;]*;BTRFS \w+ \(device (loop\d+)[^)]*\): (?:loop\d+ )?"
    rb"(?:checksum verify failed|parent transid verify failed|bad tree block|bad fsid|corrupt (?:leaf|node))",
    re.MULTILINE,
)
"""The kernel's messages about damaged metadata, which the error counters of the device omit."""
DAMAGE_ATTRIBUTE = "trusted.edgekube.damaged"
"""An extended attribute of the image file, which preserves such a message across a restart."""
_SUBVOLUME_INFO = struct.Struct("=288xQ48xQ152x")
_SCRUB_PROGRESS = struct.Struct("=Q40xQ32xQ928x")
"""The device, the bytes of data that were read, and the sectors among them that have no checksum."""
_DEVICE_STATS = struct.Struct("=3Q5Q968x")


class _Subvolume(NamedTuple):
    flags: int
    changed_in: int
    """The transaction that last changed a file. A snapshot inherits it."""


class BtrfsImages:
    """Implements `DiskImages`. The images are mounted below `folder`, and stay there when the agent exits."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._mounting = threading.Lock()
        self._log = KernelLog(Path("/dev/kmsg"), _METADATA_ERROR)
        self._reading_log = threading.Lock()
        self._old_messages: dict[Path, int] = {}
        """The number of messages about each root's loop device that concern an earlier image or state."""

    def create(self, image: Path) -> Path:
        """Create an image that can grow to the size of its disk, as a plain directory can."""
        image.touch(mode=0o600, exist_ok=False)
        os.truncate(image, 1 << 20)
        if image.stat().st_blocks > 1 << 10:
            raise DiskImageError(f"the file system of {image.parent} has no sparse files. Use ext4")
        os.truncate(image, _capacity(image))
        _run("mkfs.btrfs", *MKFS_OPTIONS, image)
        root = self.mount(image)
        for name in (DATA, SNAPSHOTS):
            _run("btrfs", "subvolume", "create", root / name)
        return root

    def mount(self, image: Path) -> Path:
        """Mount an image unless it is mounted, and return its root directory."""
        root = self._root_of(image)
        with self._mounting:
            if root.is_mount():
                if root not in self._old_messages:
                    self._forget_messages(root)
                return root
            # After a disk was unplugged or copied, the same file system is still mounted from another file.
            for stale in self._folder.glob(f"{_uuid_of(root)}_*"):
                mounts.unmount_file_system(stale)
            root.mkdir(parents=True, exist_ok=True)
            private_folder(self._folder)
            if image.stat().st_size < _capacity(image):
                os.truncate(image, _capacity(image))
            # mount(8) reuses a loop device that still has the file, so an image is never mounted twice.
            _run("mount", "--no-mtab", "-t", "btrfs", "-o", MOUNT_OPTIONS, image, root)
            self._forget_messages(root)
            # Without direct I/O, the data occupies the page cache twice. Some file systems lack it.
            with contextlib.suppress(DiskImageError):
                _run("losetup", "--direct-io=on", mounts.source_of(root))
            if shutil.disk_usage(root).total < _capacity(image):
                _run("btrfs", "filesystem", "resize", "max", root)
        return root

    def is_working(self, image: Path) -> bool:
        """Return whether an image is mounted, and Btrfs has not made it read-only after an error."""
        root = self._root_of(image)
        return root.is_mount() and not os.statvfs(root).f_flag & os.ST_RDONLY

    def attach(self, image: Path, directory: Path) -> None:
        """Bind-mount the subvolume `data`."""
        data = self.mount(image) / DATA
        _subvolume(data)
        self._make_room(data)
        # After a crash, the mount has replayed the writes in the fsync log. That does not advance the number
        # that `has_changed` compares, so each attachment counts as a change.
        info = data.stat()
        os.utime(data, ns=(info.st_atime_ns, info.st_mtime_ns))
        directory.mkdir(exist_ok=True)
        _run("mount", "--no-mtab", "--bind", data, directory)

    def fill(self, data: Path, source: Path) -> None:
        """Clone the files, because they cannot be renamed into another subvolume."""
        _run("cp", "--archive", "--reflink=auto", "--no-target-directory", source, data, is_expendable=True)
        remove_path(source)
        sync_file_system(data)

    def snapshot(self, source: Path, target: Path, *, is_writable: bool = False) -> None:
        """Take a snapshot, unless it would lack files. Any process can create a nested subvolume."""
        _subvolume(source)
        self._make_room(source)
        if nested := _run("btrfs", "subvolume", "list", "-o", source):
            name = nested.splitlines()[0].partition(f" path {DATA}/")[2][:100]
            raise DiskImageError(f"{name!r} is a Btrfs subvolume, which snapshots omit. Make it a directory")
        _run("btrfs", "subvolume", "snapshot", *(() if is_writable else ("-r",)), source, target)

    def delete(self, snapshot: Path) -> None:
        """Delete a subvolume, or anything else that a forged stream has created."""
        if _is_subvolume(snapshot):
            _run("btrfs", "subvolume", "delete", snapshot)
        else:
            remove_path(snapshot)

    def has_changed(self, data: Path, snapshot: Path) -> bool:
        """Compare the transaction numbers. The sync also covers writes through mmap(2)."""
        sync_file_system(data)
        return _subvolume(data).changed_in != _subvolume(snapshot).changed_in

    async def send(
        self,
        snapshot: Path,
        parent: Path | None,
        *,
        write: Callable[[bytes], Awaitable[None]],
        is_urgent: bool = False,
    ) -> None:
        """Run `btrfs send`, which fails if a block has a wrong checksum."""

        async def relay(process: asyncio.subprocess.Process) -> None:
            assert process.stdout is not None
            while data := await process.stdout.read(CHUNK_BYTES):
                await write(data)

        if parent:
            await asyncio.to_thread(_subvolume, parent)
        arguments = ("send", *(("-p", str(parent)) if parent else ()), str(snapshot))
        await _stream(arguments, relay, launcher=("setpriv", "--pdeathsig=KILL"), is_urgent=is_urgent)

    async def receive(self, snapshot: Path, stream: AsyncIterator[bytes], *, is_urgent: bool = False) -> None:
        """Run `btrfs receive` where it can reach only the snapshots of this image."""

        async def relay(process: asyncio.subprocess.Process) -> None:
            assert process.stdin is not None
            with contextlib.closing(process.stdin), contextlib.suppress(ConnectionError):
                async for data in stream:
                    process.stdin.write(data)
                    await process.stdin.drain()

        await finish_in_thread(partial(_remove_balloon, snapshot.parent.parent))
        box = await open_in_thread(partial(sandbox.open_sandbox, snapshot.parent, is_writable=True))
        with contextlib.closing(box):
            # The program needs CAP_SYS_ADMIN to find the parent snapshot.
            launcher = sandbox.drop_privileges(keep="sys_admin")
            arguments = ("receive", "-e", "-m", sandbox.DATA, sandbox.DATA)
            await _stream(arguments, relay, launcher=launcher, is_urgent=is_urgent, enter=box.entry())
        if not (await asyncio.to_thread(_subvolume, snapshot)).flags & READ_ONLY_FLAG:
            raise DiskImageError("the snapshot is incomplete")

    def has_errors(self, root: Path) -> bool:
        """Read the kernel log and the error counters of the device. Both include the reads of pods."""
        if self._count_messages(root) > self._old_messages[root]:
            # A full disk must not hide the damage.
            with contextlib.suppress(OSError):
                os.setxattr(_image_of(root), DAMAGE_ATTRIBUTE, b"", os.XATTR_CREATE)
            return True
        with contextlib.suppress(OSError):
            if DAMAGE_ATTRIBUTE in os.listxattr(_image_of(root)):
                return True
        stats = bytearray(_DEVICE_STATS.pack(1, 5, *[0] * 6))
        with opened_folder(root) as descriptor:
            fcntl.ioctl(descriptor, IOC_GET_DEV_STATS, stats)
        *_, read_errors, _flush_errors, checksum_errors, generation_errors = _DEVICE_STATS.unpack(stats)
        return bool(read_errors or checksum_errors or generation_errors)

    async def scrub(self, root: Path) -> None:
        """Run `btrfs scrub`, and reset the error counters if it finds no error."""
        await asyncio.to_thread(_limit_scrub, root, SCRUB_BYTES_PER_SECOND)
        await asyncio.to_thread(_free_deleted, root)
        command = ("setpriv", "--pdeathsig=KILL", "btrfs", "scrub", "start", "-Bf", str(root))
        try:
            result = await race(run_program(*command, env={"PATH": SEARCH_PATH}), _pace_scrub(root))
        except asyncio.CancelledError:
            await run_program("btrfs", "scrub", "cancel", str(root), env={"PATH": SEARCH_PATH})
            raise
        if result.exit_code == 0:
            await asyncio.to_thread(self._forget_damage, root)
        elif not await asyncio.to_thread(self.has_errors, root):
            raise DiskImageError(f"btrfs scrub failed: {result.stderr.decode(errors='replace').strip()}")

    def used_bytes(self, root: Path) -> int:
        """Return the size of the data and all snapshots."""
        with balloon.locked(root):
            return balloon.used_bytes(root)

    def snapshot_bytes(self, root: Path) -> int:
        """Compare the extents of the whole image with those of `data`."""
        try:
            with balloon.locked(root):
                return _extent_bytes(root) - balloon.size_of(root) - _extent_bytes(root / DATA)
        except DiskImageError:
            return self.used_bytes(root)

    def trim(self, root: Path) -> None:
        """Discard the free blocks, which the loop device turns into holes."""
        _free_deleted(root)
        image = _image_of(root)
        discard = partial(_run, "fstrim", root)
        with balloon.locked(root):
            discard()
            # A growing balloon can take blocks that a pod has freed a moment before.
            trapped_bytes = image.stat().st_blocks * BLOCK_BYTES - balloon.used_bytes(root)
            if trapped_bytes > MAX_TRAPPED_BYTES and balloon.size_of(root):
                balloon.remove(root)
                discard()
                balloon.adjust(root, image, discard=discard)

    def match_free_space(self, root: Path) -> None:
        """Resize the balloon."""
        with balloon.locked(root):
            balloon.adjust(root, _image_of(root), discard=partial(_run, "fstrim", root))

    def _make_room(self, path: Path) -> None:
        """Shrink the balloon of a full image a little, so that its volume can still start and move."""
        if shutil.disk_usage(path).free < MIN_ROOM_BYTES:
            root = self._folder / path.relative_to(self._folder).parts[0]
            with balloon.locked(root):
                size_bytes = max(balloon.size_of(root) - 2 * MIN_ROOM_BYTES, 0)
                balloon.resize(root, size_bytes, discard=partial(_run, "fstrim", root))

    def _count_messages(self, root: Path) -> int:
        with self._reading_log:
            return self._log.read().get(Path(mounts.source_of(root)).name, Occurrences()).total

    def _forget_messages(self, root: Path) -> None:
        self._old_messages[root] = self._count_messages(root)

    def _forget_damage(self, root: Path) -> None:
        _run("btrfs", "device", "stats", "--reset", root)
        self._forget_messages(root)
        with contextlib.suppress(OSError):
            os.removexattr(_image_of(root), DAMAGE_ATTRIBUTE)

    def _root_of(self, image: Path) -> Path:
        """Return a mount point that stays the same when the image is renamed, but not when it is copied."""
        with closing_descriptor(os.open(image, os.O_RDONLY | os.O_NOATIME)) as file:
            uuid = UUID(bytes=os.pread(file, 16, UUID_OFFSET).ljust(16, b"\0"))
            info = os.fstat(file)
        return self._folder / f"{uuid}_{info.st_dev}_{info.st_ino}"


def _remove_balloon(root: Path) -> None:
    """Remove the balloon of a former primary, because a standby does not keep its size current."""
    with balloon.locked(root):
        balloon.remove(root)


async def _pace_scrub(root: Path) -> NoReturn:
    """Speed up a scrub while it reads the balloon, which has no checksums and causes no load on the disk."""
    before = (0, 0)
    while True:
        await asyncio.sleep(SCRUB_POLL_SECONDS)
        checked, unchecked = await asyncio.to_thread(_scrubbed_sectors, root)
        if (checked, unchecked) == before:
            continue  # The kernel enforces the limit with pauses of up to a second.
        is_in_balloon = unchecked - before[1] > 20 * max(checked - before[0], 0)
        speed = HOLE_SCRUB_BYTES_PER_SECOND if is_in_balloon else SCRUB_BYTES_PER_SECOND
        await asyncio.to_thread(_limit_scrub, root, speed)
        before = (checked, unchecked)


def _scrubbed_sectors(root: Path) -> tuple[int, int]:
    """Return how many sectors with and without a checksum the running scrub has read, if there is one."""
    progress = bytearray(_SCRUB_PROGRESS.pack(1, 0, 0))
    with contextlib.suppress(OSError), opened_folder(root) as descriptor:
        fcntl.ioctl(descriptor, IOC_SCRUB_PROGRESS, progress)
    _device, data_bytes, unchecked = _SCRUB_PROGRESS.unpack(progress)
    return data_bytes // SECTOR_BYTES - unchecked, unchecked


def _limit_scrub(root: Path, bytes_per_second: int) -> None:
    with contextlib.suppress(OSError):  # The file exists since Linux 5.14.
        Path(f"/sys/fs/btrfs/{_uuid_of(root)}/devinfo/1/scrub_speed_max").write_text(str(bytes_per_second))


def _free_deleted(root: Path) -> None:
    """Free the blocks of deleted snapshots. Btrfs would otherwise do that within a minute."""
    _run("btrfs", "filesystem", "sync", root)
    with contextlib.suppress(DiskImageError):
        _run("timeout", "10", "btrfs", "subvolume", "sync", root)
    sync_file_system(root)


def _extent_bytes(directory: Path) -> int:
    """Return the size of the files below a directory, with each shared block counted once."""
    table = _run("timeout", "5", "btrfs", "filesystem", "du", "--summarize", "--raw", directory)
    _total, exclusive, shared, *_name = table.splitlines()[-1].split()
    return int(exclusive) + int(shared)


def _image_of(root: Path) -> Path:
    return mounts.backing_file(mounts.source_of(root))


def _uuid_of(root: Path) -> str:
    return root.name.partition("_")[0]


def _capacity(image: Path) -> int:
    size_bytes = min(max(shutil.disk_usage(image).total, MIN_IMAGE_BYTES), MAX_IMAGE_BYTES)
    return size_bytes - size_bytes % (1 << 20)


def _is_subvolume(path: Path) -> bool:
    try:
        info = path.lstat()
    except FileNotFoundError:
        return False
    return stat.S_ISDIR(info.st_mode) and info.st_ino == SUBVOLUME_INODE


def _subvolume(path: Path) -> _Subvolume:
    """Describe a subvolume. Raise DiskImageError for anything else, such as a link from a forged stream."""
    if not _is_subvolume(path):
        raise DiskImageError(f"the disk image has no subvolume {path.name}")
    with opened_folder(path) as descriptor:
        info = fcntl.ioctl(descriptor, IOC_GET_SUBVOL_INFO, bytes(_SUBVOLUME_INFO.size))
    return _Subvolume(*_SUBVOLUME_INFO.unpack(info))


def _run(program: str, *arguments: str | Path, is_expendable: bool = False) -> str:
    try:
        result = subprocess.run(  # noqa: S603 - no shell
            (*(URGENT if is_expendable else ()), program, *arguments),
            capture_output=True,
            errors="replace",
            env={"PATH": SEARCH_PATH},
            check=False,
        )
    except FileNotFoundError as error:
        remedy = install_command("btrfs-progs")
        raise DiskImageError(f"{program} is not installed. Run on the node: {remedy}") from error
    if is_expendable and result.returncode == KILLED:
        raise OSError(killed_message(program))
    if result.returncode:
        raise DiskImageError(
            f"{program} failed: {' '.join(result.stderr.split())[: sandbox.MAX_ERROR_BYTES]}"
        )
    return result.stdout


async def _stream(
    arguments: tuple[str, ...],
    relay: Callable[[asyncio.subprocess.Process], Coroutine[Any, Any, None]],
    *,
    launcher: tuple[str, ...],
    is_urgent: bool = False,
    enter: Callable[[], None] | None = None,
) -> None:
    """Run a subcommand of btrfs together with `relay`. Raise DiskImageError if the subcommand fails."""
    process = await asyncio.create_subprocess_exec(
        *(*launcher, *(URGENT if is_urgent else BACKGROUND), "btrfs", "--quiet", *arguments),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env={"PATH": SEARCH_PATH},
        preexec_fn=enter,
    )
    waiting = asyncio.create_task(sandbox.first_errors(process))

    async def finish() -> str:
        await relay(process)
        return await waiting

    try:
        errors = await unless_hung(process.pid, finish(), name="btrfs")
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await cancel_and_wait(waiting)
        await process.communicate(b"")
    if process.returncode == KILLED:
        # Repeated DiskImageErrors would make a standby give up its snapshots and request a full copy.
        raise OSError(killed_message(f"btrfs {arguments[0]}"))
    if process.returncode:
        raise DiskImageError(f"btrfs {arguments[0]} failed: {errors or f'exit code {process.returncode}'}")
