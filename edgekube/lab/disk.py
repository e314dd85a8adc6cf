"""Give a simulated machine its own disk, which is an ext4 file system in a sparse image file.

The disk is mounted on the host, so the machine's files can be read and edited like any others. `power`
uses `Disk.shut_down` to lose the writes that a real power cut would lose.
"""

import contextlib
import errno
import fcntl
import os
import shutil
import struct
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

from edgekube.lab.loop_devices import release_loop_devices
from edgekube.lab.topology import DISK_BYTES, LabError
from edgekube.lib.filesystem.files import opened_folder
from edgekube.lib.filesystem.mounts import is_mounted

EXT4_IOC_SHUTDOWN = 0x8004587D
EXT4_GOING_FLAGS_NOLOGFLUSH = 2
RELEASE_TIMEOUT_SECONDS = 2.0
"""The time to wait for the kernel to detach the loop device of an unmounted disk."""
# With these options, a new image of any size takes only a few megabytes on the host.
MKFS_OPTIONS = ("-m0", "-b4096", "-Jsize=16", "-O^resize_inode", "-Elazy_itable_init=1,lazy_journal_init=1")
MOUNT_OPTIONS = "loop,discard,noinit_itable"
NESTED_RELEASE_TIMEOUT_SECONDS = 30.0
"""The time to wait for the kernel to unmount the file systems in image files on the disk."""
SECTOR_BYTES = 512
DIRTY_BYTES = 16 << 20
"""The value of vm.dirty_bytes on a prepared board. The sysctl itself would apply to the whole host."""
V1_READ_LIMITS = Path("/sys/fs/cgroup/blkio/blkio.throttle.read_bps_device")
V1_WRITE_LIMITS = V1_READ_LIMITS.with_name("blkio.throttle.write_bps_device")


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskTraffic:
    """The bytes that a disk has transferred, including metadata and the journal."""

    read_bytes: int
    written_bytes: int

    def __sub__(self, earlier: "DiskTraffic") -> "DiskTraffic":
        return DiskTraffic(
            read_bytes=self.read_bytes - earlier.read_bytes,
            written_bytes=self.written_bytes - earlier.written_bytes,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Disk:
    """An image file and the directory at which it is mounted. All methods can raise LabError."""

    image: Path
    folder: Path
    size_bytes: int = DISK_BYTES

    def mount(self) -> None:
        """Create the disk if necessary, and mount it unless it is mounted and working.

        Files that were put into `folder` while the disk was not mounted are moved onto the disk.
        """
        if is_mounted(self.folder):
            if not self._is_shut_down():
                return
            self.unmount()
        if not self.image.exists():
            self._format()
        elif not self._wait_for_release():
            self._replace_image_with_copy()
        loose_files = self.folder.with_name(f".{self.folder.name}.loose")
        if self.folder.exists() and any(self.folder.iterdir()):
            self.folder.rename(loose_files)
        self.folder.mkdir(parents=True, exist_ok=True)
        _run("mount", "-t", "ext4", "-o", MOUNT_OPTIONS, self.image, self.folder)
        # A lab that was killed may have left limits on this loop device.
        self.set_v1_limits(read=0, write=0)
        if loose_files.exists():
            _run("cp", "--archive", "--no-target-directory", loose_files, self.folder)
            self.sync()
            shutil.rmtree(loose_files)

    def sync(self) -> None:
        """Make all writes to the mounted disk durable, so that they survive `shut_down`."""
        _run("sync", "--file-system", self.folder)

    def device_number(self) -> str:
        """Return the mounted disk's loop device as MAJOR:MINOR. It can change with each mount."""
        if not is_mounted(self.folder):
            raise LabError(f"no simulated disk is mounted at {self.folder}")
        device = self.folder.stat().st_dev
        return f"{os.major(device)}:{os.minor(device)}"

    def traffic(self) -> DiskTraffic:
        """Return the disk's counters. Subtract two results that have no power cut between them."""
        fields = Path("/sys/dev/block", self.device_number(), "stat").read_text().split()
        return DiskTraffic(
            read_bytes=int(fields[2]) * SECTOR_BYTES, written_bytes=int(fields[6]) * SECTOR_BYTES
        )

    def set_v1_limits(self, *, read: int, write: int) -> None:
        """Limit the mounted disk's bytes per second in the root cgroup of cgroup v1. Zero removes a limit.

        A limit on writes also limits the disk's dirty pages to DIRTY_BYTES.
        """
        if not is_mounted(self.folder):
            return
        device = self.device_number()
        for file, limit in ((V1_READ_LIMITS, read), (V1_WRITE_LIMITS, write)):
            if limit or (file.exists() and device in file.read_text().split()):
                file.write_text(f"{device} {limit}")
        settings = (
            {"strict_limit": 1, "max_bytes": DIRTY_BYTES} if write else {"strict_limit": 0, "max_ratio": 100}
        )
        with contextlib.suppress(OSError):  # This needs Linux 6.2. See sysfs-class-bdi in its documentation.
            for name, value in settings.items():
                Path("/sys/class/bdi", device, name).write_text(str(value))

    def bypass_host_cache(self) -> None:
        """Access the image with direct I/O until the next mount, if the host's file system supports that."""
        with contextlib.suppress(LabError):
            _run("losetup", "--direct-io=on", self._device_path())

    def shut_down(self) -> None:
        """Stop the file system at once, without writing its dirty pages or committing its journal.

        The next `mount` replays the journal, as a boot after a power cut does. Do nothing if the disk is not
        mounted.
        """
        # The ioctl acts on whatever file system contains the directory, which must never be the host's.
        if not is_mounted(self.folder):
            return
        with opened_folder(self.folder) as descriptor:
            if os.fstat(descriptor).st_dev != self.folder.parent.stat().st_dev:
                fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, struct.pack("I", EXT4_GOING_FLAGS_NOLOGFLUSH))

    def unmount(self) -> None:
        """Unmount the disk in all mount namespaces, which also releases its loop device.

        The file systems in image files on the disk are released too. No data is lost unless `shut_down` was
        called before.
        """
        if not is_mounted(self.folder):
            self._remove_mount_point()
            return
        # The limits would otherwise apply to the next user of the loop device.
        self.set_v1_limits(read=0, write=0)
        if not self._is_shut_down():
            # An open file can delay the end of a lazy unmount, and with it the final sync.
            self.sync()
        device = self.folder.stat().st_dev
        # While the device is open, its number cannot pass to another disk.
        with self._device_path().open("rb", buffering=0):
            _run("umount", "--lazy", self.folder)
            self._remove_mount_point()
            release_loop_devices(device, seconds=NESTED_RELEASE_TIMEOUT_SECONDS)

    def _device_path(self) -> Path:
        return Path("/dev", Path("/sys/dev/block", self.device_number()).resolve().name)

    def _remove_mount_point(self) -> None:
        # Every mount namespace that was created while the disk was mounted has its own copy of the mount.
        # Removing the mount point detaches all of those (mount_namespaces(7)).
        if self.folder.exists() and not any(self.folder.iterdir()):
            self.folder.rmdir()

    def delete(self) -> None:
        """Unmount the disk and delete all of its data."""
        self.shut_down()
        self.unmount()
        self.image.unlink(missing_ok=True)
        self._new_image.unlink(missing_ok=True)

    @property
    def _new_image(self) -> Path:
        """The name under which an image is prepared, so that an interrupted attempt is never mounted."""
        return self.image.with_suffix(".new")

    def _format(self) -> None:
        if shutil.which("mkfs.ext4") is None:
            raise LabError("mkfs.ext4 is missing. To install it, run: sudo apt-get install e2fsprogs")
        self.image.parent.mkdir(parents=True, exist_ok=True)
        self._new_image.unlink(missing_ok=True)
        # The image holds the machine's keys.
        self._new_image.touch(mode=0o600)
        os.truncate(self._new_image, self.size_bytes)
        _run("mkfs.ext4", "-q", *MKFS_OPTIONS, self._new_image)
        self._new_image.replace(self.image)

    def _is_shut_down(self) -> bool:
        """Return whether the mounted file system is stopped. It then fails this request with EIO."""
        try:
            os.getxattr(self.folder, "user.edgekube")
        except OSError as error:
            return error.errno == errno.EIO
        return False

    def _wait_for_release(self) -> bool:
        """Wait until no loop device uses the image. Return False on timeout."""
        deadline = time.monotonic() + RELEASE_TIMEOUT_SECONDS
        while _run("losetup", "--associated", self.image):
            if time.monotonic() > deadline:
                return False
            time.sleep(0.02)
        return True

    def _replace_image_with_copy(self) -> None:
        """Separate the image from an earlier mount that an open file keeps alive.

        mount(8) would otherwise reuse that mount's stopped file system.
        """
        _run("cp", "--sparse=always", "--preserve=mode", self.image, self._new_image)
        _run("sync", self._new_image)
        self._new_image.replace(self.image)


def _run(*command: str | Path) -> str:
    result = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - fixed commands
    if result.returncode:
        raise LabError(
            f"cannot operate a simulated disk, which requires ext4 and loop devices: "
            f"{' '.join(map(str, command))}: {result.stderr.strip() or result.returncode}"
        )
    return result.stdout
