"""Stores the objects that the server has sent to this node in an append-only file.

A change therefore costs one small write. Each record consists of a length, a CRC-32 and a msgpack body. It
counts as stored only after fsync(2). A power cut can leave at most one partial record at the end. That record
was never acknowledged, and it is truncated at the next start.

Damage anywhere else means that changes may be missing. In that case, the file is moved aside, the readable
records are kept, and the state counts as incomplete until the agent next synchronizes with the server. The
file is compacted when most of it is outdated.
"""

import contextlib
import logging
import os
import struct
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from io import RawIOBase
from pathlib import Path

import msgspec

from edgekube.lib.filesystem.files import sync_folder, write_atomic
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


class DesiredStateFile:
    """Reads and writes the file that stores the objects that the server has sent to this node.

    The methods block, so call `append` in a thread. They must not be called concurrently.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / "objects.log"
        self._secrets = SecretFiles(directory / "secrets")
        self._sizes: dict[str, int] = {}
        self._complete = False
        self._salvaged: StoredState | None = None
        """The state that was recovered from a damaged file, if it could not be written back yet."""

    def load(self) -> StoredState:
        """Read the node's Kubernetes objects from disk, and repair their files if damaged."""
        stored = self._load()
        return StoredState((*self._secrets.load(), *stored.deltas), stored.complete)

    def _load(self) -> StoredState:
        try:
            data = self._path.read_bytes()
        except FileNotFoundError:
            return StoredState()
        live: dict[str, ObjectDelta] = {}
        end = len(HEADER)
        has_header = data.startswith(HEADER)
        for record, record_end in _read(data) if has_header else ():
            self._apply(live, record)
            end = record_end
        stored = StoredState(tuple(live.values()), self._complete)
        if not has_header or (end < len(data) and not _is_partial_record(data, end)):
            return self._salvage(stored)
        if end < len(data):
            self._truncate(end)
        self._sizes = {delta.key: _size(delta) for delta in stored.deltas}
        return stored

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

    def _append(self, record: Record) -> None:
        if self._salvaged is not None:
            self._write(self._salvaged)
            self._salvaged = None
        if not self._path.exists():
            write_atomic(self._path, HEADER, mode=0o600)
        with self._path.open("ab", buffering=0) as file:
            start = file.tell()
            try:
                _write_all(file, _frame(record))
                os.fsync(file.fileno())
            except OSError:
                # If the disk is full, a part of the record may have been written.
                os.ftruncate(file.fileno(), start)
                raise
            size = file.tell()
        if record.complete is not None:
            self._complete = record.complete
        for delta in record.deltas:
            self._sizes.pop(delta.key, None)
            if delta.raw:
                self._sizes[delta.key] = _size(delta)
        if size > 2 * sum(self._sizes.values()) + COMPACTION_SLACK_BYTES:
            # The record is already stored, so compaction can wait until there is enough disk space.
            with contextlib.suppress(OSError):
                self._rewrite()

    def _apply(self, live: dict[str, ObjectDelta], record: Record) -> None:
        if record.complete is not None:
            self._complete = record.complete
        for delta in record.deltas:
            live.pop(delta.key, None)
            if delta.raw:
                live[delta.key] = delta

    def _rewrite(self) -> None:
        live: dict[str, ObjectDelta] = {}
        for record, _ in _read(self._path.read_bytes()):
            self._apply(live, record)
        self._write(StoredState(tuple(live.values()), self._complete))

    def _write(self, stored: StoredState) -> None:
        parts = [_frame(Record((delta,))) for delta in stored.deltas]
        parts.append(_frame(Record(complete=stored.complete)))
        write_atomic(self._path, HEADER + b"".join(parts), mode=0o600)
        self._sizes = {delta.key: _size(delta) for delta in stored.deltas}

    def _salvage(self, stored: StoredState) -> StoredState:
        damaged_path = self._path.with_suffix(".damaged")
        self._path.replace(damaged_path)
        log.error(
            "%s is damaged and was moved to %s. The agent requests the missing objects from the server",
            self._path,
            damaged_path,
        )
        self._complete = False
        recovered = StoredState(stored.deltas, complete=False)
        try:
            self._write(recovered)
        except OSError as error:
            log.error("%s: %s", self._path, error)  # noqa: TRY400 - this error is expected and needs no traceback
            self._salvaged = recovered
        return recovered

    def _truncate(self, end: int) -> None:
        with self._path.open("r+b") as file:
            file.truncate(end)
            os.fsync(file.fileno())
        sync_folder(self._path.parent)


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


def _read(data: bytes) -> Iterator[tuple[Record, int]]:
    """Yield each valid batch of object changes in the file contents, with its end offset.

    Reading stops at the first invalid batch.
    """
    start = len(HEADER)
    while start + FRAME.size <= len(data):
        length, check = FRAME.unpack_from(data, start)
        end = start + FRAME.size + length
        body = data[start + FRAME.size : end]
        if length == 0 or end > len(data) or zlib.crc32(body) != check:
            return
        try:
            record = decode_msgpack(body, Record)
        except MalformedData:
            return
        yield record, end
        start = end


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
