"""Inspects and changes the directories of one volume. All functions block, and raise OSError on failure.

The private directory `DIR.edgekube` is next to the volume's directory `DIR`, so both disappear together with
their disk. Nothing is stored inside `DIR`, because pods can change it and PostgreSQL requires it to be empty.

- `identity/volume` records the volume and the epoch that `DIR` belongs to.
- `image` holds the data of a protected volume. `DIR` is then only its mount point.
- `incoming` and `new-image` are scratch space for new data.
- `set-aside/NUMBER` is a replaced directory or image. It stays until it is pruned or the volume is deleted.
- `copies` holds the standby copies, which `CopyStore` manages.
"""

import contextlib
import fcntl
import os
import struct
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import msgspec

from edgekube.agent.kubelet.local_volumes.disk_images.base import DATA, DiskImageError, DiskImages
from edgekube.agent.kubelet.local_volumes.origin import Origin
from edgekube.agent.kubelet.local_volumes.standby.store import Copy, CopyStore
from edgekube.agent.kubelet.volumes.base import image_of, private_dir_of
from edgekube.api.edge.local_volumes import MAX_SET_ASIDE_PATHS
from edgekube.lib.filesystem.beneath import remove_path
from edgekube.lib.filesystem.checked import StateFile
from edgekube.lib.filesystem.files import (
    closing_descriptor,
    private_folder,
    sync_file_system,
    sync_folder,
)
from edgekube.lib.filesystem.mounts import missing_mount, unmount_bind, unmount_images

NEW_VOLUME_MODE = 0o777
"""As with local-path-provisioner, a container can write to a new volume as any user."""
FS_IOC_GETVERSION = 0x80007601 | struct.calcsize("l") << 16
"""The ioctl that returns the generation of an inode (linux/fs.h)."""


class Identity(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The content of the identity file. Paths are relative to the private directory."""

    volume: str
    epoch: int
    origin: Origin | None = None
    inodes: tuple[str, str] = ("", "")
    """The inodes of the volume's directory and of the private directory. A copy changes both."""
    has_image: bool = False
    incoming: str = ""
    """The complete data of this epoch, while it is being moved into place."""
    previous: "Identity | None" = None
    """The identity of the data that `incoming` replaces."""
    moved_to: str = ""
    """The data of this epoch, after the node has stopped being the primary."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskState:
    """The result of inspecting a volume's directories."""

    identity: Identity | None = None
    is_identity_damaged: bool = False
    has_directory: bool = False
    """Whether the volume's directory or its disk image exists."""
    has_image: bool = False
    has_new_image: bool = False
    has_failed_conversion: bool = False
    needs_mount: bool = False
    """Whether the directory does not show the disk image, or the image has become read-only."""
    has_private_dir: bool = False
    was_copied: bool = False
    """Whether the directories have other inodes than the identity records."""
    was_recreated: bool = False
    """Whether only the volume's directory has another inode, or it has lost its image, and it is empty."""
    can_take_back: bool = False
    has_copy: bool = False
    """Whether a complete standby copy exists."""
    copy_epoch: int = 0
    """The epoch of the newest such copy."""
    copy_origin: Origin | None = None
    can_cancel_install: bool = False
    """Whether new data is complete, but the old data is still in place."""
    set_aside_paths: tuple[str, ...] = ()
    unmounted: Path | None = None
    """The mount point of the volume's disk, if that disk is not mounted."""

    @property
    def epoch(self) -> int:
        """The epoch in the identity, or 0 without an identity."""
        return self.identity.epoch if self.identity else 0

    @property
    def origin(self) -> Origin | None:
        """The origin of the data, or None without an identity."""
        return (self.identity.origin or Origin()) if self.identity else None

    def holds(self, epoch: int) -> bool:
        """Return whether the volume's directory has the data of this epoch or a later one."""
        # A move to another disk can leave an old copy with a valid identity below the mount point.
        return self.has_directory and not (self.was_recreated or self.unmounted) and self.epoch >= epoch


class VolumeDisk:
    """The directories of one volume. Each change can be repeated after a power cut."""

    def __init__(self, name: str, directory: Path, *, images: Callable[[], DiskImages] | None = None) -> None:
        self._name = name
        self._load_images = images
        self.directory = directory
        self.private_dir = private_dir_of(directory)
        self.image = image_of(directory)
        self.new_image = self.private_dir / "new-image"
        self.failed_conversion = self.private_dir / "failed-conversion"
        """An empty file that exists after the pods were stopped in vain, until the consent is withdrawn."""
        self._scratch = self.private_dir / "incoming"
        self._set_aside = self.private_dir / "set-aside"
        self._store = CopyStore(self.private_dir)

    def inspect(self, *, repairs: bool = True) -> DiskState:
        """Return the current state of the directories. Without `repairs`, this writes nothing."""
        file = self._identity_file()
        identity = file.load(repairs=repairs)
        if identity is not None and identity.volume != self._name:
            identity = None
        has_image = self.image.is_file()
        has_directory = has_image or self.directory.is_dir()
        copy = self._store.newest()
        recorded = identity.inodes if identity else ("", "")
        inodes = self._inodes() if identity and has_directory else recorded
        moved_to = identity.moved_to if identity and not has_directory else ""
        incoming = identity.incoming if identity and has_directory else ""
        had_image = identity is not None and identity.has_image
        is_replaced = not has_image and inodes != recorded and (had_image or inodes[1] == recorded[1])
        # Data that has become a standby copy is overwritten by the next copy.
        is_overwritten = copy and copy.id and self._store.path_of(copy) == self.private_dir / moved_to
        paths = tuple(f"{self._set_aside}/{number}" for number in self._set_aside_numbers())
        return DiskState(
            identity=identity,
            is_identity_damaged=file.was_damaged,
            has_directory=has_directory,
            has_image=has_image,
            has_new_image=self.new_image.exists(),
            has_failed_conversion=self.failed_conversion.exists(),
            needs_mount=has_image and not self._is_attached(),
            has_private_dir=self.private_dir.is_dir(),
            was_copied=inodes != recorded,
            was_recreated=is_replaced and _is_empty(self.directory),
            can_take_back=bool(moved_to) and (self.private_dir / moved_to).exists() and not is_overwritten,
            has_copy=copy is not None,
            copy_epoch=copy.epoch if copy else 0,
            copy_origin=copy.origin if copy else None,
            can_cancel_install=bool(incoming) and (self.private_dir / incoming).exists(),
            set_aside_paths=paths if len(paths) <= MAX_SET_ASIDE_PATHS else (str(self._set_aside),),
            unmounted=missing_mount(self.directory),
        )

    def create_private_dir(self) -> None:
        """Create the private directory, and make its parent private unless that contains unrelated files.

        A volume's directory is accessible to all users. Without a private parent, a pod could leave a setuid
        program in the volume, and another account on the node could run that program.
        """
        self.private_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        (self.private_dir / "identity").mkdir(exist_ok=True)
        sync_folder(self.private_dir)
        parent = self.directory.parent
        related = (self.directory.name, "pvc-", "lost+found")
        with contextlib.suppress(OSError):  # Some file systems do not support modes.
            if all(each.name.startswith(related) for each in parent.iterdir()):
                private_folder(parent)
        sync_folder(parent)

    def adopt(self, epoch: int, origin: Origin | None = None) -> None:
        """Record that the volume's directory holds the data of an epoch. By default, it keeps its origin."""
        # An abandoned restore may have filled the disk.
        self.remove_scratch()
        self.create_private_dir()
        self._identity_file().save(
            Identity(
                volume=self._name,
                epoch=epoch,
                origin=origin or self._origin(),
                inodes=self._inodes(),
                has_image=self.image.exists(),
            )
        )

    def mount(self) -> None:
        """Mount the disk image at the volume's directory. No pod may run."""
        self._remove_mount_point()
        self._images.attach(self.image, self.directory)

    def new_scratch(self, *, is_protected: bool = False) -> Path:
        """Return an empty directory for new data. If possible, that of a protected volume is in an image."""
        self.create_private_dir()
        self.remove_scratch()
        scratch = self._scratch
        if is_protected:
            # Without an image, the pods can still run. The conversion retries, and reports the cause.
            with contextlib.suppress(DiskImageError):
                scratch = self._images.create(self.new_image) / scratch.name
        scratch.mkdir()
        scratch.chmod(NEW_VOLUME_MODE)
        return scratch

    def remove_scratch(self) -> None:
        """Delete incomplete new data."""
        remove_path(self._scratch)
        self.remove_new_image()

    def remove_new_image(self) -> None:
        """Delete an incomplete disk image."""
        if self.new_image.exists():
            unmount_images(self.new_image)
            self.new_image.unlink()

    def finish_conversion(self) -> None:
        """Replace the directory with `new_image`, which is synced. `adopt` then deletes the old files."""
        remove_path(self._scratch)
        _move(self.new_image, self.image)
        _move(self.directory, self._scratch)

    def begin_install(self, data: Path, epoch: int, *, origin: Origin | None = None) -> None:
        """Record that the result of a `PrepareData` function is the complete data of a new epoch."""
        if not data.is_relative_to(self.private_dir):
            self._images.fill(self._images.mount(self.new_image) / DATA, data)
            data = self.new_image
        # Syncing a whole file system can take long, for example during an image pull.
        if data.is_dir():
            (sync_folder if _is_empty(data) else sync_file_system)(data)
        else:
            sync_folder(data.parent)
        incoming = str(data.relative_to(self.private_dir))
        file = self._identity_file()
        file.save(
            Identity(volume=self._name, epoch=epoch, origin=origin, incoming=incoming, previous=file.load())
        )

    def cancel_install(self, identity: Identity) -> None:
        """Undo `begin_install`."""
        self._identity_file().save(identity.previous or Identity(volume=self._name, epoch=0))

    def finish_install(self, identity: Identity) -> None:
        """Set the old data aside, and move the data that `begin_install` has recorded into place."""
        data = self.private_dir / identity.incoming
        if data.exists():
            self._remove_mount_point()
            if self._data().exists():
                _move(self._data(), self._next_set_aside())
            self._move_in(data)
        if self._data().exists():
            self.adopt(identity.epoch)
        else:
            self._identity_file().save(Identity(volume=self._name, epoch=identity.epoch))

    def set_aside(self, epoch: int, *, is_handed_over: bool) -> None:
        """Move the volume's directory, which has the data of `epoch`, into the private directory.

        Data that the new primary has received completely becomes this node's standby copy.
        """
        self.create_private_dir()
        self._remove_mount_point()
        self.remove_new_image()
        if is_handed_over:
            target = self._store.new_location()
            sync_file_system(self.private_dir)
            self._store.commit(Copy(id="", epoch=epoch, location=target.name, origin=self._origin()))
        else:
            target = self._next_set_aside()
        moved_to = str(target.relative_to(self.private_dir))
        identity = Identity(
            volume=self._name, epoch=epoch, origin=self._origin(), inodes=self._inodes(), moved_to=moved_to
        )
        self._identity_file().save(identity)
        _move(self._data(), target)

    def take_back(self, identity: Identity) -> None:
        """Undo `set_aside`."""
        self._move_in(self.private_dir / identity.moved_to)

    def discard_copies(self) -> None:
        """Delete the standby copies."""
        self._store.discard()

    def delete(self) -> None:
        """Delete all data of the volume."""
        unmount_images(self.private_dir)
        remove_path(self.directory)
        remove_path(self.private_dir)
        sync_folder(self.directory.parent)

    @property
    def _images(self) -> DiskImages:
        if self._load_images is None:
            raise DiskImageError("this node does not support disk images")
        return self._load_images()

    def _data(self) -> Path:
        return self.image if self.image.exists() else self.directory

    def _is_attached(self) -> bool:
        if not (self._load_images and self.directory.exists() and self._images.is_working(self.image)):
            return False
        return self.directory.samefile(self._images.mount(self.image) / DATA)

    def _remove_mount_point(self) -> None:
        """Unmount the image, even if its file was deleted. Set aside any files that it would have hidden."""
        unmount_images(self.image)
        if not self.image.exists():
            return
        unmount_bind(self.directory)
        if self.directory.is_symlink() or not self.directory.exists() or _is_empty(self.directory):
            remove_path(self.directory)
        else:
            _move(self.directory, self._next_set_aside())

    def _move_in(self, data: Path) -> None:
        _move(data, self.directory if data.is_dir() else self.image)

    def _identity_file(self) -> StateFile[Identity]:
        return StateFile(self.private_dir / "identity/volume", Identity, is_mirrored=True)

    def _origin(self) -> Origin | None:
        identity = self._identity_file().load()
        return identity.origin if identity else None

    def _inodes(self) -> tuple[str, str]:
        return _inode(self._data()), _inode(self.private_dir)

    def _set_aside_numbers(self) -> list[int]:
        return sorted(int(each.name) for each in self._set_aside.glob("*") if each.name.isdecimal())

    def _next_set_aside(self) -> Path:
        self._set_aside.mkdir(exist_ok=True)
        sync_folder(self.private_dir)
        return self._set_aside / str(max(self._set_aside_numbers(), default=0) + 1)


def _inode(path: Path) -> str:
    """Return the number and the generation of an inode. ext4 reuses a number immediately."""
    with closing_descriptor(os.open(path, os.O_RDONLY)) as descriptor:
        generation = b""
        with contextlib.suppress(OSError):  # Some file systems have no generations.
            generation = fcntl.ioctl(descriptor, FS_IOC_GETVERSION, bytes(8))
        return f"{os.fstat(descriptor).st_ino}:{generation.hex()}"


def _is_empty(folder: Path) -> bool:
    with os.scandir(folder) as entries:
        return next(entries, None) is None


def _move(source: Path, target: Path) -> None:
    source.rename(target)
    sync_folder(target.parent)
    sync_folder(source.parent)
