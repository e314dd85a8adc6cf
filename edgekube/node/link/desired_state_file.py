"""Stores the objects that the server has sent to this node in an append-only file.

A change therefore costs one small write. Each record consists of a length, a CRC-32 and a msgpack body. It
counts as stored only after fsync(2). A power cut can leave at most one partial record at the end. That record
was never acknowledged, and it is truncated at the next start.

Each record is also appended to a second, identical file, without waiting for the disk. A record that is
damaged or missing in one file is read from the other. If a record is damaged in both, changes are missing,
and the state counts as incomplete until the agent next synchronizes with the server. The files are compacted
when most of their content is outdated.
"""

import contextlib
import logging
import os
import struct
import zlib
from dataclasses import dataclass
from io import RawIOBase
from pathlib import Path

import msgspec

from edgekube.lib.filesystem.files import write_changed
from edgekube.lib.filesystem.mirrored import copy_of
from edgekube.lib.formats.decoding import MalformedData, decode_msgpack
from edgekube.node.link.secret_files import SECRETS, SecretFiles
from edgekube.transport.wire import ObjectDelta

log = logging.getLogger(__name__)

HEADER = b"edgekube desired 1\n"
FRAME = struct.Struct(">II")
COMPACTION_SLACK_BYTES = 256 << 10
"""The file is compacted when outdated records exceed the size of the current ones by this much."""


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


@dataclass(frozen=True, slots=True)
class _Log:
    """The intact records of the two files. `data` is what both files should contain."""

    data: bytes
    deltas: tuple[ObjectDelta, ...]
    complete: bool
    has_gap: bool
    """Whether a record is damaged in both files."""
    needed_copy: bool


class DesiredStateFile:
    """Reads and writes the files that store the objects that the server has sent to this node.

    The methods block, so call `append` in a thread. They must not be called concurrently.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._path = directory / "objects.log"
        self._copy = copy_of(self._path)
        self._secrets = SecretFiles(directory / "secrets")
        self._sizes: dict[str, int] = {}
        self._length = 0
        """The number of bytes that the files should have, or 0 before the first write."""
        self._needs_repair = True
        self._has_lost_records = False
        """Whether records were lost after `load`. The server sends them again only after a restart."""

    def load(self) -> StoredState:
        """Read the node's Kubernetes objects from disk, and repair their files if the disk is writable."""
        found = self._read()
        self._sizes = {delta.key: _size(delta) for delta in found.deltas}
        if found.data != HEADER:
            with contextlib.suppress(OSError):
                self._store(found.data)
        secrets = self._secrets.load()
        return StoredState(
            (*secrets.deltas, *found.deltas),
            found.complete,
            has_all_secrets=secrets.is_complete,
            is_damaged=found.has_gap or not secrets.is_complete,
            restored=(*([self._path] if found.needed_copy else ()), *secrets.restored),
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
        if len(changed) < len(record.deltas) or record.complete is not None:
            self._append(
                Record(tuple(delta for delta in record.deltas if delta.path != SECRETS), record.complete)
            )
        for delta in changed:
            if not delta.raw:
                self._secrets.remove(delta)
        if record.complete:
            self._secrets.remove_lost()

    def _append(self, record: Record) -> None:
        if self._needs_repair or any(_length_of(path) != self._length for path in (self._path, self._copy)):
            self._store(self._read().data)
        frame = _frame(Record(record.deltas, complete=False) if self._has_lost_records else record)
        with self._path.open("ab", buffering=0) as file:
            try:
                _write_all(file, frame)
                os.fsync(file.fileno())
            except OSError:
                # If the disk is full, a part of the record may have been written.
                os.ftruncate(file.fileno(), self._length)
                raise
        if not self._needs_repair:
            # If this fails, the next call finds that the length differs and rewrites the copy.
            with contextlib.suppress(OSError), self._copy.open("ab", buffering=0) as file:
                _write_all(file, frame)
        self._length += len(frame)
        for delta in record.deltas:
            self._sizes.pop(delta.key, None)
            if delta.raw:
                self._sizes[delta.key] = _size(delta)
        if self._length > 2 * sum(self._sizes.values()) + COMPACTION_SLACK_BYTES:
            # The record is already stored, so compaction can wait until there is enough disk space.
            with contextlib.suppress(OSError):
                self._compact()

    def _read(self) -> _Log:
        found = _merge(_content(self._path), _content(self._copy))
        if self._length and (found.has_gap or len(found.data) < self._length):
            self._has_lost_records = True
        return found

    def _compact(self) -> None:
        found = self._read()
        records = [Record((delta,)) for delta in found.deltas]
        records.append(Record(complete=found.complete and not self._has_lost_records))
        # The old copy must never be combined with the new file, whose records have other offsets.
        self._copy.unlink(missing_ok=True)
        self._store(HEADER + b"".join(map(_frame, records)))

    def _store(self, data: bytes) -> None:
        """Make both files contain `data`. Raise OSError if the first file cannot be written."""
        self._needs_repair = True
        write_changed(self._path, data)
        self._length = len(data)
        with contextlib.suppress(OSError):
            write_changed(self._copy, data)
            self._needs_repair = False


def _content(path: Path) -> bytes | None:
    """Return a file's content, b"" if it is unreadable, or None if it does not exist."""
    try:
        return path.read_bytes()
    except (FileNotFoundError, NotADirectoryError):
        return None
    except OSError as error:
        log.warning("cannot read %s: %s", path, error.strerror)
        return b""


def _length_of(path: Path) -> int:
    return path.stat().st_size if path.exists() else 0


def _merge(original: bytes | None, copy: bytes | None) -> _Log:
    """Read each record from a file in which it is intact, and stop at one that is intact in neither."""
    exists = original is not None or copy is not None
    original = original or b""
    copy = copy or b""
    parts = [HEADER]
    end = len(HEADER)
    live: dict[str, ObjectDelta] = {}
    complete = False
    has_header = original.startswith(HEADER) or copy.startswith(HEADER)
    while has_header and (found := _record_at(original, end) or _record_at(copy, end)):
        record, frame = found
        parts.append(frame)
        end += len(frame)
        complete = complete if record.complete is None else record.complete
        for delta in record.deltas:
            live.pop(delta.key, None)
            if delta.raw:
                live[delta.key] = delta
    data = b"".join(parts)
    # A record reaches the copy only after it is durable, so further bytes in the copy are a lost record.
    has_gap = exists and (not has_header or len(copy) > end or not _is_partial_record(original, end))
    return _Log(
        data=data + _frame(Record(complete=False)) if has_gap else data,
        deltas=tuple(live.values()),
        complete=complete and not has_gap,
        has_gap=has_gap,
        needed_copy=has_header and not original.startswith(data),
    )


def _write_all(file: RawIOBase, data: bytes) -> None:
    """Write all of `data`. On a nearly full disk, write(2) can write a part without an error."""
    rest = memoryview(data)
    while rest:
        rest = rest[file.write(rest) or 0 :]


def _frame(record: Record) -> bytes:
    body = msgspec.msgpack.encode(record)
    return FRAME.pack(len(body), zlib.crc32(body)) + body


def _size(delta: ObjectDelta) -> int:
    return len(delta.raw) + len(delta.key) + len(delta.version) + 16


def _record_at(data: bytes, start: int) -> tuple[Record, bytes] | None:
    """Return the record at offset `start` of the file contents and its bytes, or None if it is invalid."""
    if start + FRAME.size > len(data):
        return None
    length, check = FRAME.unpack_from(data, start)
    frame = data[start : start + FRAME.size + length]
    body = frame[FRAME.size :]
    if length == 0 or len(body) < length or zlib.crc32(body) != check:
        return None
    try:
        return decode_msgpack(body, Record), frame
    except MalformedData:
        return None


def _is_partial_record(data: bytes, start: int) -> bool:
    """Return True if the file contents from `start` on are one partially written record.

    A record is one stored batch of object changes. A partial record extends to the end of the file or
    consists only of zeros.
    """
    rest = data[start:]
    if len(rest) < FRAME.size or not rest.strip(b"\0"):
        return True
    length, _ = FRAME.unpack_from(rest)
    return length != 0 and FRAME.size + int(length) >= len(rest)
