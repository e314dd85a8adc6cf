"""Stores the objects that the server has sent to this node.

Secrets have files of their own. All other objects are in a `KeyValueLog`, so a change costs one small write.
If that file loses changes, the state counts as incomplete until the agent next synchronizes with the server.
"""

from dataclasses import dataclass
from pathlib import Path

import msgspec

from edgekube.agent.link.secret_files import SECRETS, SecretFiles
from edgekube.lib.filesystem.key_value_log import KeyValueLog
from edgekube.protocol.wire import ObjectDelta


class Record(msgspec.Struct, array_like=True, frozen=True):
    """One batch of changes to Kubernetes objects, as the node stores it on disk."""

    deltas: tuple[ObjectDelta, ...] = ()
    complete: bool | None = None
    """Whether the state is complete after this record. None leaves the flag unchanged."""


@dataclass(frozen=True, slots=True)
class StoredState:
    """The Kubernetes objects read from the node's disk, and whether that set is complete."""

    deltas: tuple[ObjectDelta, ...] = ()
    complete: bool = False
    """Whether the objects other than Secrets are complete."""
    has_all_secrets: bool = True
    """False if a stored Secret is lost."""
    is_damaged: bool = False
    """Whether objects are lost because both of their copies are damaged."""
    restored: tuple[Path, ...] = ()
    """The damaged files whose content was read from their other copy."""


class DesiredStateFile:
    """Reads and writes the files that store the objects that the server has sent to this node.

    The methods block, so call `append` in a thread. They must not be called concurrently.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._objects = KeyValueLog(directory / "objects.log", ObjectDelta)
        self._secrets = SecretFiles(directory / "secrets")

    @property
    def has_outdated_copy(self) -> bool:
        """Whether stored objects are missing from the second copy, because it could not be written."""
        return self._objects.has_outdated_copy

    def update_copy(self) -> None:
        """Write the missing objects to the second copy. Raise OSError on failure."""
        self._objects.update_copy()

    def load(self) -> StoredState:
        """Read the node's Kubernetes objects from disk, and repair their files if the disk is writable."""
        found = self._objects.load()
        secrets = self._secrets.load()
        return StoredState(
            (*secrets.deltas, *found.values.values()),
            found.complete,
            has_all_secrets=secrets.is_complete,
            is_damaged=found.has_gap or not secrets.is_complete,
            restored=(*([self._objects.path] if found.needed_copy else ()), *secrets.restored),
        )

    def append(self, record: Record) -> None:
        """Append one batch of object changes to the file, so that it survives a power cut.

        Storing the same batch twice is harmless.

        Raises:
            OSError: The batch could not be written.
        """
        changed = [delta for delta in record.deltas if delta.path == SECRETS]
        for delta in changed:
            if delta.raw:
                self._secrets.store(delta)
        others = {delta.key: delta if delta.raw else None for delta in record.deltas if delta.path != SECRETS}
        if others or record.complete is not None:
            self._objects.append(others, complete=record.complete)
        for delta in changed:
            if not delta.raw:
                self._secrets.remove(delta)
        if record.complete:
            self._secrets.remove_lost()
