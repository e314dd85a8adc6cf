"""Read container logs in the CRI format.

Each record is `<RFC 3339 time> stdout|stderr P|F <text>`, where P marks part of a longer line. A log can have
gigabytes of data and lines of any length, so the starting point is found by reading blocks backward from the
end.
"""

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, NamedTuple

from edgekube.agent.kubelet.log.files import generations
from edgekube.lib.clock import parse_time
from edgekube.protocol.base import STDERR, STDOUT

BLOCK_BYTES = 64 << 10
"""The size of each read."""
MAX_LINE_BYTES = 1 << 20
"""The length at which an unterminated line is treated as complete."""
OPEN_ATTEMPTS = 5
"""The number of attempts to open all files of a log without a rotation in between."""


class LogLine(NamedTuple):
    """One line of a container log file, in the CRI format.

    `text` ends with a newline unless it is only a part of a longer line of output.
    """

    time: bytes
    channel: int
    partial: bool
    text: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class LogOptions:
    """The options for reading a log, as in PodLogOptions. `since` is in seconds since the epoch."""

    follow: bool = False
    timestamps: bool = False
    tail_lines: int | None = None
    since: float = 0.0
    limit_bytes: int | None = None
    merged: bool = False
    """Whether to report both channels as stdout.

    Otherwise a program that alternates between them produces one chunk per line.
    """


def parse_line(raw: bytes) -> LogLine | None:
    """Parse a line of a log file. Return None if it is not in the CRI format."""
    parts = raw.split(b" ", 3)
    if len(parts) == 3:
        parts = [*parts[:2], parts[2].rstrip(b"\n"), b"\n"]
    if len(parts) < 4:
        return None
    time, stream, tag, text = parts
    partial = tag[:1] == b"P"
    return LogLine(time, STDERR if stream == b"stderr" else STDOUT, partial, text[:-1] if partial else text)


class LogReader:
    """Reads a container log in chunks, across rotated files.

    All methods block. Exhaust the iterator from `seek` first, then call `read` repeatedly.
    """

    def __init__(self, path: Path, options: LogOptions, *, reach: int = 0) -> None:
        """Create a reader for the log whose current file is `path`.

        Args:
            reach: The approximate maximum number of bytes to search back from the end. Zero means no limit.
        """
        self._path = path
        self._options = options
        self._reach = reach
        self._file: BinaryIO | None = None
        self._inode = self._offset = 0
        self._end = (0, 0)
        """The inode and size of the newest file when reading began. Without `follow`, reading stops there."""
        self._remaining_bytes = options.limit_bytes
        self._in_partial_line: dict[int, bool] = {}

    @property
    def full(self) -> bool:
        """Whether the reader has already returned as many bytes as the option `limit_bytes` allows."""
        return self._remaining_bytes == 0

    def seek(self) -> Iterator[int]:
        """Move to the position in the log that the options `tail_lines` and `since` select.

        The log is searched backward in blocks. The offset of each searched block is yielded.
        """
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
                    if search.done:
                        break
            self._switch_to(files.pop(start[0]), start[1])
        finally:
            for file in files:
                file.close()

    def read(self) -> Sequence[tuple[int, bytes]]:
        """Read about one block of a container log, and return it as (channel, data) chunks.

        The channel number identifies stdout or stderr. The result is empty if the reader has reached the
        current end of the log.
        """
        while not self.full:
            records = self._records()
            if not records and (newer := self._newer()) is not None:
                # The writer has switched to the newer file. Read any last records that it added to this one.
                records = self._records()
                if not records:
                    self._open(newer)
                    continue
            if not records or (output := self._output(records)):
                return output if records else ()
        return ()

    def has_grown(self) -> bool:
        """Return whether `read` may return more log output. This check is cheap."""
        try:
            file_stat = self._path.stat()
        except OSError:
            return False
        return (file_stat.st_ino, file_stat.st_size) != (self._inode, self._offset)

    def close(self) -> None:
        """Close the container log file that is currently open."""
        if self._file is not None:
            self._file.close()

    def _switch_to(self, file: BinaryIO, offset: int) -> None:
        self.close()
        file.seek(offset)
        self._file = file
        self._offset = offset
        self._inode = os.fstat(file.fileno()).st_ino

    def _open(self, path: Path) -> None:
        try:
            self._switch_to(path.open("rb"), 0)
        except FileNotFoundError:
            # Another rotation removed the file. The next call finds the files that exist now.
            return

    def _records(self) -> list[bytes]:
        """Return the next complete lines of the container log file that is currently open."""
        if self._file is not None and os.fstat(self._file.fileno()).st_size < self._offset:
            # Another program has truncated the file, as logrotate and the cleanup jobs of boards do.
            self._offset = self._file.seek(0)
            self._in_partial_line.clear()
        records: list[bytes] = []
        size = 0
        limit = BLOCK_BYTES
        if not self._options.follow and self._inode == self._end[0]:
            limit = min(BLOCK_BYTES, self._end[1] - self._offset)
        while self._file is not None and size < limit:
            raw = self._file.readline(MAX_LINE_BYTES)
            if not raw.endswith(b"\n") and len(raw) < MAX_LINE_BYTES:
                self._file.seek(self._offset + size)
                break
            size += len(raw)
            records.append(raw if raw.endswith(b"\n") else raw + b"\n")
        self._offset += size
        return records

    def _newer(self) -> Path | None:
        """Return the container log file that follows the open file, or None if there is none.

        Unless the log is being followed, files that were created after reading began are ignored.
        """
        files = {_inode(path): path for path in generations(self._path)}
        inodes = list(files)
        if not self._options.follow and (self._inode == self._end[0] or self._end[0] not in inodes):
            return None
        # If the open file was removed, all remaining files are newer.
        later = inodes[inodes.index(self._inode) + 1 :] if self._inode in inodes else inodes
        return files[later[0]] if later else None

    def _output(self, records: Sequence[bytes]) -> list[tuple[int, bytes]]:
        chunks: list[tuple[int, list[bytes]]] = []
        for raw in records:
            line = parse_line(raw)
            if line is None or _is_older(line, self._options.since):
                continue
            # A line that consists of partial records gets only one timestamp, at its beginning.
            add_timestamp = self._options.timestamps and not self._in_partial_line.get(line.channel)
            self._in_partial_line[line.channel] = line.partial
            data = line.time + b" " + line.text if add_timestamp else line.text
            if self._remaining_bytes is not None:
                data = data[: self._remaining_bytes]
                self._remaining_bytes -= len(data)
            channel = STDOUT if self._options.merged else line.channel
            if not chunks or chunks[-1][0] != channel:
                chunks.append((channel, []))
            chunks[-1][1].append(data)
        return [(channel, data) for channel, parts in chunks if (data := b"".join(parts))]


class _Search:
    """Searches a container log backward for the start position that `tail_lines` and `since` select."""

    def __init__(self, options: LogOptions, reach: int) -> None:
        self._since = options.since
        self._reach = reach
        self._lines = options.tail_lines
        self._seen = self._line = 0
        """The number of bytes searched in total, and in the current line."""
        self.done = False

    def start_in(self, data: bytes) -> int | None:
        """Return the offset at which to start reading in a block of a container log.

        Return None if the start is in an earlier block. `data` must consist of complete log lines.
        """
        found = self._find_tail_start(data) if self._lines is not None else None
        self._seen += len(data)
        if found is None and self._is_far_enough(data):
            found = 0
        self.done = found is not None
        return found

    def _find_tail_start(self, data: bytes) -> int | None:
        end = data.rfind(b"\n") + 1
        while end:
            begin = data.rfind(b"\n", 0, end - 1) + 1
            if not self._line or self._line > MAX_LINE_BYTES or _ends_line(data[begin:end]):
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
    """Read a container log file backward in blocks.

    For each block, yield its offset and the complete log lines in it.
    """
    end = file.seek(0, os.SEEK_END)
    rest = b""
    while end:
        start = max(0, end - BLOCK_BYTES)
        file.seek(start)
        data = file.read(end - start) + rest
        # A record that begins before this block is yielded with the next block.
        cut = data.find(b"\n") + 1 if start else 0
        if cut or not start:
            rest = data[:cut]
            yield start + cut, data[cut:]
        else:
            rest = data if len(data) < MAX_LINE_BYTES else b""
            yield start, b""
        end = start


def _open_all(path: Path) -> list[BinaryIO]:
    """Open a container log's current and rotated files, oldest first.

    The files are opened again if the log is rotated in the meantime.
    """
    for retries_left in reversed(range(OPEN_ATTEMPTS)):
        files = [file for each in generations(path) if (file := _open_if_exists(each)) is not None]
        opened = [os.fstat(file.fileno()).st_ino for file in files]
        if not retries_left or opened == [_inode(each) for each in generations(path)]:
            return files
        for file in files:
            file.close()
    return []


def _open_if_exists(path: Path) -> BinaryIO | None:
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
