"""Stores keys and values in an append-only file, so that a batch of changes can share its fsync(2) calls.

Each batch is a record, which consists of a length, a CRC-32 and a msgpack body. It counts as stored only
after the fsync. A power cut can leave at most one partial record at the end. That record was never
acknowledged, and it is truncated at the next start.

Each record is then appended to a second, identical file. That file is synced too, because an SD card is most
likely to lose data during a power cut. A record that is damaged or missing in one file is read from the
other. If a record is damaged in both, it and all later records are lost. The files are compacted when most of
their content is outdated.
"""

import contextlib
import logging
import os
import struct
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from io import RawIOBase
from pathlib import Path
from typing import Generic, TypeVar

import msgspec

from edgekube.lib.filesystem.checked import copy_of
from edgekube.lib.filesystem.files import sync_folder, write_changed
from edgekube.lib.formats.decoding import MalformedData, decode_msgpack

log = logging.getLogger(__name__)

T = TypeVar("T")

HEADER = b"edgekube log 1\n"
FRAME = struct.Struct(">II")
COMPACTION_SLACK_BYTES = 256 << 10
"""The file is compacted when outdated records exceed the size of the current ones by this much."""


class _Record(msgspec.Struct, Generic[T], array_like=True, frozen=True):
    changes: Mapping[str, T | None] = {}
    complete: bool | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class LogContent(Generic[T]):
    """The result of the intact records in the two files."""

    values: Mapping[str, T]
    """The current values, in the order of their last change."""
    complete: bool
    """The flag that was last passed to `append`. It is False if records have been lost since then."""
    has_gap: bool
    """Whether a record is damaged in both files."""
    needed_copy: bool
    """Whether a record had to be read from the second file."""
    data: bytes
    """The bytes that both files should contain."""


class KeyValueLog(Generic[T]):
    """Reads and writes the file at `path` and its second copy. The values have the type `kind`.

    The methods block, so call `append` in a thread. They must not be called concurrently.
    """

    def __init__(self, path: Path, kind: type[T]) -> None:
        self.path = path
        self._shape: type[_Record[T]] = _Record[kind]  # type: ignore[valid-type]  # known only at run time
        self._copy = copy_of(path)
        self._previous_copy = self._copy.with_name(f"{path.name}.previous")
        """The copy from before a compaction. It exists only until that compaction has ended."""
        self._sizes: dict[str, int] = {}
        self._length = 0
        """The number of bytes that the files should have, or 0 before the first write."""
        self._needs_repair = True
        self._has_lost_records = False
        """Whether records were lost after `load`. The caller learns of that only at the next `load`."""

    @property
    def has_outdated_copy(self) -> bool:
        """Whether the second file lacks records, because it could not be written."""
        return self._length > 0 and self._needs_repair

    def update_copy(self) -> None:
        """Write the missing records to the second file. Raise OSError on failure."""
        self._store(self._read().data, needs_copy=True)

    def load(self) -> LogContent[T]:
        """Read the values, and repair the files if the disk is writable."""
        found = self._read()
        self._sizes = {key: _size(key, value) for key, value in found.values.items()}
        if found.data != HEADER:
            with contextlib.suppress(OSError):
                self._store(found.data)
        return found

    def append(self, changes: Mapping[str, T | None], *, complete: bool | None = None) -> None:
        """Store a batch of changes, so that it survives a power cut. Storing it twice is harmless.

        Args:
            changes: The new value of each key. None deletes the key.
            complete: Whether the file now holds all values that it should. None leaves the flag unchanged.

        Raises:
            OSError: The batch could not be written.
        """
        if self._needs_repair or any(_length_of(path) != self._length for path in (self.path, self._copy)):
            self._store(self._read().data)
        frame = _frame(_Record(changes, False if self._has_lost_records else complete))
        self._append_frame(self.path, frame)
        if not self._needs_repair:
            try:
                self._append_frame(self._copy, frame)
            except OSError:
                self._needs_repair = True
        self._length += len(frame)
        for key, value in changes.items():
            self._sizes.pop(key, None)
            if value is not None:
                self._sizes[key] = _size(key, value)
        if self._length > 2 * sum(self._sizes.values()) + COMPACTION_SLACK_BYTES:
            # The record is already stored, so compaction can wait until there is enough disk space.
            with contextlib.suppress(OSError):
                self._compact()

    def _append_frame(self, path: Path, frame: bytes) -> None:
        with path.open("ab", buffering=0) as file:
            try:
                _write_all(file, frame)
                os.fsync(file.fileno())
            except OSError:
                # If the disk is full, a part of the record may have been written.
                os.ftruncate(file.fileno(), self._length)
                raise

    def _read(self) -> LogContent[T]:
        copy = _content(self._copy)
        if copy is None and (previous := _content(self._previous_copy)):
            # A compaction was interrupted. Either file holds all values, but their offsets may differ.
            found = _merge(previous, None, shape=self._shape)
            if found.data == previous:
                return found
        found = _merge(_content(self.path), copy, shape=self._shape)
        if self._length and (found.has_gap or len(found.data) < self._length):
            self._has_lost_records = True
        return found

    def _compact(self) -> None:
        found = self._read()
        records = [_Record({key: value}) for key, value in found.values.items()]
        records.append(_Record(complete=found.complete and not self._has_lost_records))
        # The old copy must never be combined with the new file, whose records have other offsets.
        if self.has_outdated_copy:
            self._copy.unlink(missing_ok=True)
        else:
            self._copy.replace(self._previous_copy)
            sync_folder(self._copy.parent)
        self._store(HEADER + b"".join(map(_frame, records)))

    def _store(self, data: bytes, *, needs_copy: bool = False) -> None:
        """Make both files contain `data`. Raise OSError if the first or a needed copy cannot be written."""
        self._needs_repair = True
        write_changed(self.path, data)
        self._length = len(data)
        try:
            write_changed(self._copy, data)
            self._needs_repair = False
        except OSError:
            if needs_copy:
                raise
        finally:
            if self._previous_copy.exists():
                # It must be gone before the next record is appended, which makes it outdated.
                self._previous_copy.unlink()
                sync_folder(self._copy.parent)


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


def _merge(original: bytes | None, copy: bytes | None, *, shape: type[_Record[T]]) -> LogContent[T]:
    """Read each record from a file in which it is intact, and stop at one that is intact in neither."""
    exists = original is not None or copy is not None
    original = original or b""
    copy = copy or b""
    parts = [HEADER]
    end = len(HEADER)
    live: dict[str, T] = {}
    complete = False
    has_header = original.startswith(HEADER) or copy.startswith(HEADER)
    while has_header and (
        found := _record_at(original, end, shape=shape) or _record_at(copy, end, shape=shape)
    ):
        record, frame = found
        parts.append(frame)
        end += len(frame)
        complete = complete if record.complete is None else record.complete
        for key, value in record.changes.items():
            live.pop(key, None)
            if value is not None:
                live[key] = value
    data = b"".join(parts)
    # A record reaches the copy only after it is durable, so further bytes in the copy are a lost record.
    has_gap = exists and (not has_header or len(copy) > end or not _is_partial_record(original, end))
    return LogContent(
        data=data + _frame(_Record(complete=False)) if has_gap else data,
        values=live,
        complete=complete and not has_gap,
        has_gap=has_gap,
        needed_copy=has_header and not original.startswith(data),
    )


def _write_all(file: RawIOBase, data: bytes) -> None:
    """Write all of `data`. On a nearly full disk, write(2) can write a part without an error."""
    rest = memoryview(data)
    while rest:
        rest = rest[file.write(rest) or 0 :]


def _frame(record: _Record[T]) -> bytes:
    body = msgspec.msgpack.encode(record)
    return FRAME.pack(len(body), zlib.crc32(body)) + body


def _size(key: str, value: object) -> int:
    return len(_frame(_Record({key: value})))


def _record_at(data: bytes, start: int, *, shape: type[_Record[T]]) -> tuple[_Record[T], bytes] | None:
    """Return the record at offset `start` of the file contents and its bytes, or None if it is invalid."""
    if start + FRAME.size > len(data):
        return None
    length, check = FRAME.unpack_from(data, start)
    frame = data[start : start + FRAME.size + length]
    body = frame[FRAME.size :]
    if length == 0 or len(body) < length or zlib.crc32(body) != check:
        return None
    try:
        return decode_msgpack(body, shape), frame
    except MalformedData:
        return None


def _is_partial_record(data: bytes, start: int) -> bool:
    """Return True if the file contents from `start` on are one partially written record.

    A partial record extends to the end of the file or consists only of zeros.
    """
    rest = data[start:]
    if len(rest) < FRAME.size or not rest.strip(b"\0"):
        return True
    length, _ = FRAME.unpack_from(rest)
    return length != 0 and FRAME.size + int(length) >= len(rest)
