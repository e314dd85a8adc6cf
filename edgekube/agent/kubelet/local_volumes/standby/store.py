"""Keeps a volume's copy on a standby's disk, so that a power cut always leaves a complete one.

A copy is a snapshot in a disk image, or a plain directory. It is never written. A new copy is received next
to it, and synced. A record then names it as prepared, and finally as committed.

The volumes of a pod must all have their copies from one moment. Each is prepared before any is committed, and
a prepared copy counts as soon as one of the others is committed. A single write therefore switches them all.
"""

import contextlib
import secrets
from collections.abc import Iterable
from pathlib import Path

import msgspec

from edgekube.agent.kubelet.local_volumes.origin import Origin
from edgekube.lib.filesystem.beneath import remove_path
from edgekube.lib.filesystem.checked import StateFile
from edgekube.lib.filesystem.files import sync_folder
from edgekube.lib.filesystem.mounts import unmount_images


class Copy(msgspec.Struct, frozen=True, kw_only=True):
    """A complete copy."""

    id: str
    """The name of the snapshot or the ID of the directory. It is empty for the data of a former primary."""
    epoch: int
    location: str
    """The name of the image or the directory."""
    origin: Origin | None = None


class _Record(msgspec.Struct, frozen=True, kw_only=True):
    committed: Copy | None = None
    prepared: Copy | None = None
    siblings: tuple[str, ...] = ()
    """The private directories of the volumes that were captured together with `prepared`."""


class CopyStore:
    """The copies in a volume's private directory. All methods block, and can raise OSError."""

    def __init__(self, private_dir: Path) -> None:
        self.folder = private_dir / "copies"
        self.partial = self.folder / "partial"
        """The directory that the passes of a move update."""
        self._file = _record_file(private_dir)

    def newest(self) -> Copy | None:
        """Return the copy that a promotion would use, or None if there is none."""
        copy = self._decided()
        return copy if copy and self.path_of(copy).exists() else None

    def newest_image(self) -> Path | None:
        """Return the disk image of the newest copy, or None if it has none."""
        copy = self.newest()
        return self.path_of(copy) if copy and self.path_of(copy).is_file() else None

    def path_of(self, copy: Copy) -> Path:
        """Return the image or the directory of a copy."""
        return self.folder / copy.location

    def new_location(self) -> Path:
        """Return an unused path for an image or a directory."""
        self.folder.mkdir(mode=0o700, exist_ok=True)
        return self.folder / secrets.token_hex(8)

    def is_decided(self) -> bool:
        """Return False while a prepared copy may still count, because a sibling may commit its own."""
        return _load(self.folder.parent).prepared in (None, self._decided())

    def settle(self) -> Copy | None:
        """Commit or abandon a prepared copy, delete unused images, and return the newest copy."""
        self._save(_Record(committed=self._decided()))
        copy = self.newest()
        kept = {self.partial, self.path_of(copy)} if copy else {self.partial}
        if copy is None:
            unmount_images(self.folder)
        for path in set(self.folder.glob("*")) - kept:
            unmount_images(path)
            remove_path(path)
        return copy

    def prepare(self, copy: Copy, siblings: Iterable[Path]) -> None:
        """Record a synced copy, which counts as soon as a sibling commits a copy with the same ID."""
        self._save(_Record(committed=self._decided(), prepared=copy, siblings=tuple(map(str, siblings))))

    def commit(self, copy: Copy) -> None:
        """Make a synced copy the newest one."""
        self._save(_Record(committed=copy))

    def discard(self) -> None:
        """Delete all copies. The record stays, because a sibling may still depend on it."""
        if copy := self.newest():
            # A power cut must not leave a partly deleted directory that counts as complete.
            self.path_of(copy).rename(self.new_location())
            sync_folder(self.folder)
        unmount_images(self.folder)
        remove_path(self.folder)

    def _decided(self) -> Copy | None:
        record = _load(self.folder.parent)
        for sibling in record.siblings:
            committed = _load(Path(sibling)).committed
            if committed and record.prepared and committed.id == record.prepared.id:
                return record.prepared
        return record.committed

    def _save(self, record: _Record) -> None:
        if record == _load(self.folder.parent):
            return
        self._file.path.parent.mkdir(exist_ok=True)
        with contextlib.suppress(FileNotFoundError):
            sync_folder(self.folder)
        sync_folder(self.folder.parent)
        self._file.save(record)


def _record_file(private_dir: Path) -> StateFile[_Record]:
    return StateFile(private_dir / "identity/copy", _Record, is_mirrored=True)


def _load(private_dir: Path) -> _Record:
    # Other threads read the record while it is saved, so only the next save repairs a damaged copy.
    return _record_file(private_dir).load(repairs=False) or _Record()
