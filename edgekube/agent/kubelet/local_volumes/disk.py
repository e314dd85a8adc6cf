"""Inspects and changes the directories of one volume. All functions block, and raise OSError on failure.

The private directory `DIR.edgekube` is next to the volume's directory `DIR`, so both disappear together with
their disk. Nothing is stored inside `DIR`, because pods can change it and PostgreSQL requires it to be empty.

- `identity/volume` records the volume and the epoch that `DIR` belongs to.
- `incoming` is scratch space for new data.
- `set-aside/NUMBER` holds data that was replaced. It is deleted only with the node's other data.
- `copies` holds the standby copies, which `CopyStore` manages.
"""

import contextlib
import fcntl
import os
import struct
from dataclasses import dataclass
from pathlib import Path

import msgspec

from edgekube.agent.kubelet.local_volumes.standby.store import CopyStore
from edgekube.agent.kubelet.volumes.base import private_dir_of
from edgekube.api.edge.local_volumes import MAX_SET_ASIDE_PATHS
from edgekube.lib.filesystem.beneath import remove_tree
from edgekube.lib.filesystem.checked import StateFile
from edgekube.lib.filesystem.files import (
    opened_folder,
    private_folder,
    sync_file_system,
    sync_folder,
)
from edgekube.lib.filesystem.mounts import missing_mount

NEW_VOLUME_MODE = 0o777
"""As with local-path-provisioner, a container can write to a new volume as any user."""
FS_IOC_GETVERSION = 0x80007601 | struct.calcsize("l") << 16
"""The ioctl that returns the generation of an inode (linux/fs.h)."""


class Identity(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The content of the identity file. Paths are relative to the private directory."""

    volume: str
    epoch: int
    inodes: tuple[str, str] = ("", "")
    """The inodes of the volume's directory and of the private directory. A copy changes both."""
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
    has_private_dir: bool = False
    was_copied: bool = False
    """Whether the directories have other inodes than the identity records."""
    was_recreated: bool = False
    """Whether only the volume's directory has another inode, and is empty."""
    can_take_back: bool = False
    has_copy: bool = False
    """Whether a complete standby copy exists."""
    can_cancel_install: bool = False
    """Whether new data is complete, but the old data is still in place."""
    set_aside_paths: tuple[str, ...] = ()
    unmounted: Path | None = None
    """The mount point of the volume's disk, if that disk is not mounted."""

    @property
    def epoch(self) -> int:
        """The epoch in the identity, or 0 without an identity."""
        return self.identity.epoch if self.identity else 0

    def holds(self, epoch: int) -> bool:
        """Return whether the volume's directory has the data of this epoch or a later one."""
        # A move to another disk can leave an old copy with a valid identity below the mount point.
        return self.has_directory and not (self.was_recreated or self.unmounted) and self.epoch >= epoch


class VolumeDisk:
    """The directories of one volume. Each change can be repeated after a power cut."""

    def __init__(self, name: str, directory: Path) -> None:
        self._name = name
        self.directory = directory
        self.private_dir = private_dir_of(directory)
        self._scratch = self.private_dir / "incoming"
        self._set_aside = self.private_dir / "set-aside"
        self._store = CopyStore(self.private_dir)

    def inspect(self) -> DiskState:
        """Return the current state of the directories."""
        file = self._identity_file()
        identity = file.load()
        if identity is not None and identity.volume != self._name:
            identity = None
        has_directory = self.directory.is_dir()
        recorded = identity.inodes if identity else ("", "")
        inodes = self._inodes() if identity and has_directory else recorded
        moved_to = identity.moved_to if identity and not has_directory else ""
        incoming = identity.incoming if identity and has_directory else ""
        paths = tuple(f"{self._set_aside}/{number}" for number in self._set_aside_numbers())
        return DiskState(
            identity=identity,
            is_identity_damaged=file.was_damaged,
            has_directory=has_directory,
            has_private_dir=self.private_dir.is_dir(),
            was_copied=inodes != recorded,
            was_recreated=inodes != recorded and inodes[1] == recorded[1] and _is_empty(self.directory),
            can_take_back=bool(moved_to) and (self.private_dir / moved_to).is_dir(),
            has_copy=bool(self._store.copies()),
            can_cancel_install=bool(incoming) and (self.private_dir / incoming).is_dir(),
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

    def adopt(self, epoch: int) -> None:
        """Record that the volume's directory holds the data of an epoch."""
        # An abandoned restore may have filled the disk.
        _remove(self._scratch)
        self.create_private_dir()
        self._identity_file().save(Identity(volume=self._name, epoch=epoch, inodes=self._inodes()))

    def new_scratch(self) -> Path:
        """Return an empty directory for new data."""
        self.create_private_dir()
        _remove(self._scratch)
        self._scratch.mkdir()
        self._scratch.chmod(NEW_VOLUME_MODE)
        return self._scratch

    def remove_scratch(self) -> None:
        """Delete incomplete new data."""
        _remove(self._scratch)

    def begin_install(self, data: Path, epoch: int) -> None:
        """Record that a directory below the private directory has the complete data of a new epoch."""
        # Syncing a whole file system can take long, for example during an image pull.
        (sync_folder if _is_empty(data) else sync_file_system)(data)
        incoming = str(data.relative_to(self.private_dir))
        file = self._identity_file()
        file.save(Identity(volume=self._name, epoch=epoch, incoming=incoming, previous=file.load()))

    def cancel_install(self, identity: Identity) -> None:
        """Undo `begin_install`."""
        self._identity_file().save(identity.previous or Identity(volume=self._name, epoch=0))

    def finish_install(self, identity: Identity) -> None:
        """Set the old data aside, and move the data that `begin_install` has recorded into place."""
        data = self.private_dir / identity.incoming
        if data.exists():
            if self.directory.exists():
                _move(self.directory, self._next_set_aside())
            _move(data, self.directory)
        if self.directory.exists():
            self.adopt(identity.epoch)
        else:
            self._identity_file().save(Identity(volume=self._name, epoch=identity.epoch))

    def set_aside(self, epoch: int, *, is_handed_over: bool) -> None:
        """Move the volume's directory, which has the data of `epoch`, into the private directory.

        Data that the new primary has received completely becomes this node's standby copy.
        """
        self.create_private_dir()
        target = self._store.next_copy(epoch) if is_handed_over else self._next_set_aside()
        moved_to = str(target.relative_to(self.private_dir))
        identity = Identity(volume=self._name, epoch=epoch, inodes=self._inodes(), moved_to=moved_to)
        self._identity_file().save(identity)
        _move(self.directory, target)

    def take_back(self, identity: Identity) -> None:
        """Undo `set_aside`."""
        _move(self.private_dir / identity.moved_to, self.directory)

    def discard_copies(self) -> None:
        """Delete the standby copies."""
        self._store.discard(self._store.copies())

    def delete(self) -> None:
        """Delete all data of the volume."""
        _remove(self.directory)
        _remove(self.private_dir)
        sync_folder(self.directory.parent)

    def _identity_file(self) -> StateFile[Identity]:
        return StateFile(self.private_dir / "identity/volume", Identity, is_mirrored=True)

    def _inodes(self) -> tuple[str, str]:
        return _inode(self.directory), _inode(self.private_dir)

    def _set_aside_numbers(self) -> list[int]:
        return sorted(int(each.name) for each in self._set_aside.glob("*") if each.name.isdecimal())

    def _next_set_aside(self) -> Path:
        self._set_aside.mkdir(exist_ok=True)
        sync_folder(self.private_dir)
        return self._set_aside / str(max(self._set_aside_numbers(), default=0) + 1)


def _inode(folder: Path) -> str:
    """Return the number and the generation of a directory's inode. ext4 reuses a number immediately."""
    with opened_folder(folder) as descriptor:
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


def _remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        remove_tree(path)
    else:
        path.unlink(missing_ok=True)
