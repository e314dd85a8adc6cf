"""
Logs in CRI format, read from near their end: `<RFC 3339 time> stdout|stderr P|F <text>`; P lines are parts of a longer one.

A log may have gigabytes, and lines of any length: it is looked at in blocks, backwards from its end.
"""

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, NamedTuple

from edgekube.lib.clock import parse_time
from edgekube.node.log.files import generations
from edgekube.transport.base import STDERR, STDOUT

BLOCK = 64 << 10
"""Bytes read at once."""
LONGEST = 1 << 20
"""Bytes after which a line without an end counts as one."""
LOOKS = 5
"""Attempts at opening a log's files between two rotations."""


class LogLine(NamedTuple):
    """One piece of a log; `text` ends with a newline unless it is a part."""

    time: bytes
    channel: int
    partial: bool
    text: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class LogOptions:
    """What to read, as PodLogOptions says; `since` in seconds since the epoch."""

    follow: bool = False
    timestamps: bool = False
    tail_lines: int | None = None
    since: float = 0.0
    limit_bytes: int | None = None
    merged: bool = False
    """Both channels as stdout: a program that writes to them in turn would make a piece of every line."""


def parse_line(raw: bytes) -> LogLine | None:
    """Return what a line of the file says; None for what is no CRI line."""
    parts = raw.split(b" ", 3)
    if len(parts) == 3:
        parts = [*parts[:2], parts[2].rstrip(b"\n"), b"\n"]
    if len(parts) < 4:
        return None
    time, stream, tag, text = parts
    partial = tag[:1] == b"P"
    return LogLine(time, STDERR if stream == b"stderr" else STDOUT, partial, text[:-1] if partial else text)


class LogReader:
    """Reads a log in pieces, over rotations; all methods block. First `seek` to its end, then `read`."""

    def __init__(self, path: Path, options: LogOptions, *, reach: int = 0) -> None:
        """`reach`: begin at most about so many bytes before the end; 0: anywhere."""
        self._path = path
        self._options = options
        self._reach = reach
        self._file: BinaryIO | None = None
        self._inode = self._offset = 0
        self._end = (0, 0)
        """Inode and size of the newest file when reading began: without `follow` nothing later is read."""
        self._left = options.limit_bytes
        self._joining: dict[int, bool] = {}

    @property
    def full(self) -> bool:
        """Whether `limit_bytes` were read."""
        return self._left == 0

    def seek(self) -> Iterator[int]:
        """Go to where reading begins; yields after each block looked at, its offset."""
        files = _open_all(self._path)
        try:
            if not files:
                return
            newest = os.fstat(files[-1].fileno())
            self._end = (newest.st_ino, newest.st_size)
            start = (0, 0)
            if self._options.tail_lines is not None or self._options.since:
                search = _Search(self._options, self._reach)
                for number in reversed(range(len(files))):
                    for offset, data in _blocks_before_end(files[number]):
                        found = search.start_in(data)
                        if found is not None:
                            start = (number, offset + found)
                            break
                        yield offset
                    if search.over:
                        break
            self._turn_to(files.pop(start[0]), start[1])
        finally:
            for file in files:
                file.close()

    def read(self) -> Sequence[tuple[int, bytes]]:
        """Return what comes next, as (channel, bytes): about a block; nothing when there is no more now."""
        while not self.full:
            records = self._records()
            if not records and (newer := self._newer()) is not None:
                # Whoever wrote to this file has opened the newer one: these are its last records.
                records = self._records()
                if not records:
                    self._open(newer)
                    continue
            if not records or (output := self._output(records)):
                return output if records else ()
        return ()

    def has_grown(self) -> bool:
        """Tell whether `read` may find more; costs next to nothing."""
        try:
            about = self._path.stat()
        except OSError:
            return False
        return (about.st_ino, about.st_size) != (self._inode, self._offset)

    def close(self) -> None:
        """Close the file."""
        if self._file is not None:
            self._file.close()

    def _turn_to(self, file: BinaryIO, offset: int) -> None:
        self.close()
        file.seek(offset)
        self._file = file
        self._offset = offset
        self._inode = os.fstat(file.fileno()).st_ino

    def _open(self, path: Path) -> None:
        try:
            self._turn_to(path.open("rb"), 0)
        except FileNotFoundError:
            # Removed by another rotation: the next look finds what is there now.
            return

    def _records(self) -> list[bytes]:
        """Return the next whole records of this file."""
        found: list[bytes] = []
        size = 0
        limit = BLOCK
        if not self._options.follow and self._inode == self._end[0]:
            limit = min(BLOCK, self._end[1] - self._offset)
        while self._file is not None and size < limit:
            raw = self._file.readline(LONGEST)
            if not raw.endswith(b"\n") and len(raw) < LONGEST:
                self._file.seek(self._offset + size)
                break
            size += len(raw)
            found.append(raw if raw.endswith(b"\n") else raw + b"\n")
        self._offset += size
        return found

    def _newer(self) -> Path | None:
        """Return the file that follows this one; None while there is none, or none that is asked for."""
        files = {_inode(path): path for path in generations(self._path)}
        inodes = list(files)
        if not self._options.follow and (self._inode == self._end[0] or self._end[0] not in inodes):
            return None
        # If this one was removed, what is left is all newer.
        later = inodes[inodes.index(self._inode) + 1 :] if self._inode in inodes else inodes
        return files[later[0]] if later else None

    def _output(self, records: Sequence[bytes]) -> list[tuple[int, bytes]]:
        pieces: list[tuple[int, list[bytes]]] = []
        for raw in records:
            line = parse_line(raw)
            if line is None or _is_older(line, self._options.since):
                continue
            # A part's timestamp is shown once, at the beginning of the whole line.
            shown = self._options.timestamps and not self._joining.get(line.channel)
            self._joining[line.channel] = line.partial
            data = line.time + b" " + line.text if shown else line.text
            if self._left is not None:
                data = data[: self._left]
                self._left -= len(data)
            channel = STDOUT if self._options.merged else line.channel
            if not pieces or pieces[-1][0] != channel:
                pieces.append((channel, []))
            pieces[-1][1].append(data)
        return [(channel, data) for channel, parts in pieces if (data := b"".join(parts))]


class _Search:
    """Looks for where to begin, in blocks that come from the end of a log."""

    def __init__(self, options: LogOptions, reach: int) -> None:
        self._since = options.since
        self._reach = reach
        self._lines = options.tail_lines
        self._seen = self._line = 0
        """Bytes seen, and those of the line that is being looked at."""
        self.over = False

    def start_in(self, data: bytes) -> int | None:
        """Return the offset in `data`, which are whole records, at which to begin; None: further back."""
        found = self._first_wanted(data) if self._lines is not None else None
        self._seen += len(data)
        if found is None and self._is_far_enough(data):
            found = 0
        self.over = found is not None
        return found

    def _first_wanted(self, data: bytes) -> int | None:
        end = data.rfind(b"\n") + 1
        while end:
            begin = data.rfind(b"\n", 0, end - 1) + 1
            if not self._line or self._line > LONGEST or _ends_line(data[begin:end]):
                if not self._lines:
                    return end
                self._lines -= 1
                self._line = 0
            self._line += end - begin
            end = begin
        return None

    def _is_far_enough(self, data: bytes) -> bool:
        if self._reach and self._seen >= self._reach:
            return True
        first = parse_line(data[: data.find(b"\n") + 1]) if self._since else None
        return first is not None and _is_older(first, self._since)


def _blocks_before_end(file: BinaryIO) -> Iterator[tuple[int, bytes]]:
    """Yield (offset, whole records) from the end of a file to its beginning."""
    end = file.seek(0, os.SEEK_END)
    rest = b""
    while end:
        start = max(0, end - BLOCK)
        file.seek(start)
        data = file.read(end - start) + rest
        # What begins before this block comes with the next one.
        cut = data.find(b"\n") + 1 if start else 0
        if cut or not start:
            rest = data[:cut]
            yield start + cut, data[cut:]
        else:
            rest = data if len(data) < LONGEST else b""
            yield start, b""
        end = start


def _open_all(path: Path) -> list[BinaryIO]:
    """Open a log's files, oldest first, as they were at one moment."""
    for left in reversed(range(LOOKS)):
        files = [file for each in generations(path) if (file := _opened(each)) is not None]
        opened = [os.fstat(file.fileno()).st_ino for file in files]
        if not left or opened == [_inode(each) for each in generations(path)]:
            return files
        for file in files:
            file.close()
    return []


def _opened(path: Path) -> BinaryIO | None:
    try:
        return path.open("rb")
    except FileNotFoundError:
        return None


def _inode(path: Path) -> int:
    try:
        return path.stat().st_ino
    except FileNotFoundError:
        return 0


def _ends_line(record: bytes) -> bool:
    line = parse_line(record)
    return line is not None and not line.partial


def _is_older(line: LogLine, since: float) -> bool:
    return bool(since) and parse_time(line.time.decode(errors="replace")) < since
