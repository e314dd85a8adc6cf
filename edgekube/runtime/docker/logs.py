"""Copies containers' output from Docker, which has no driver for the CRI log format, into their log files."""

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, suppress
from pathlib import Path

from edgekube.lib.aio import drop, race
from edgekube.lib.json_types import JsonObject
from edgekube.runtime.base import ContainerRuntimeError
from edgekube.runtime.cri_log import STREAMS
from edgekube.runtime.docker.connection import DockerSocket
from edgekube.runtime.docker.translate import LOG_PATH
from edgekube.runtime.engine.session import HEADER, STDOUT

log = logging.getLogger(__name__)

STAMP_BYTES = len("2006-01-02T15:04:05.000000000Z")
MESSAGE_BYTES = STAMP_BYTES + 1 + (16 << 10)
"""Docker splits longer lines; their parts have one time."""
BATCH_PIECES = 64
FINISH_SECONDS = 5.0
"""How long the news of a container's end waits for the end of its log."""


class LogFile:
    """Appends what Docker sends, from the beginning of its log, after the last record that is there. Blocks."""

    def __init__(self, path: Path, *, tty: bool) -> None:
        self._path = path
        self._tty = tty
        self._rest = b""
        self._last = _last_stamp(path)
        self._is_last_seen = False

    def append(self, data: bytes) -> None:
        """Take the next bytes of the answer; b"" at its end. The file is opened each time: it may have been rotated."""
        records = []
        for channel, message in self._messages(data):
            stamp = message[:STAMP_BYTES]
            text = message[STAMP_BYTES + 1 :]
            if self._is_new(stamp):
                tag = b"F" if text.endswith(b"\n") else b"P"
                records.append(b"%s %s %s %s\n" % (stamp, STREAMS[channel], tag, text.removesuffix(b"\n")))
        with open(self._path, "ab", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(b"".join(records))

    def _is_new(self, stamp: bytes) -> bool:
        """All after the last record is new, whatever its time: the clock may have been set back."""
        if stamp == self._last:
            self._is_last_seen = True
        elif self._is_last_seen or stamp > self._last:
            self._last = b""
        return not self._last

    def _messages(self, data: bytes) -> Iterator[tuple[int, bytes]]:
        buffer = self._rest + data
        at = 0
        while at < len(buffer):
            if self._tty:
                channel = STDOUT
                start = at
                end = buffer.find(b"\n", at, at + MESSAGE_BYTES) + 1 or (
                    at + MESSAGE_BYTES if data else len(buffer)
                )
            else:
                channel = buffer[at]
                start = at + HEADER
                end = start + int.from_bytes(buffer[at + 4 : start], "big")
            if end > len(buffer):
                break
            if channel in STREAMS:
                yield channel, buffer[start:end]
            at = end
        self._rest = buffer[at:]


def _last_stamp(path: Path) -> bytes:
    """Return the time of the last record, which may be in a rotated file; b"" if there is none."""
    for candidate in (path, *sorted(path.parent.glob(f"{path.name}.*"), reverse=True)):
        with suppress(FileNotFoundError), candidate.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - 3 * MESSAGE_BYTES))
            if whole := file.read().split(b"\n")[:-1]:
                return whole[-1][:STAMP_BYTES]
    return b""


async def _write_batches(pieces: AsyncIterator[bytes], file: LogFile) -> None:
    """Write what has gathered during the last write: Docker sends each line by itself."""
    queue: asyncio.Queue[bytes] = asyncio.Queue(BATCH_PIECES)

    async def read() -> None:
        async for piece in pieces:
            await queue.put(piece)
        await queue.join()

    async def write() -> None:
        while True:
            batch = [await queue.get()]
            batch += [queue.get_nowait() for _ in range(queue.qsize())]
            await asyncio.to_thread(file.append, b"".join(batch))
            for _ in batch:
                queue.task_done()

    await race(read(), write())


class LogCopiers:
    """A task for each container whose log is being copied."""

    def __init__(self, docker: DockerSocket) -> None:
        self._docker = docker
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._ended: set[str] = set()

    async def keep_up(self, container: JsonObject) -> None:
        """Follow the log of an inspected container that runs; complete that of one that has ended."""
        identity = container["Id"]
        state = container["State"]
        task = self._tasks.get(identity)
        if state["Running"] and (task is None or task.done()):
            self._ended.discard(identity)
            self._tasks[identity] = asyncio.create_task(self._copy(container, None), name="docker-log")
        elif state["Status"] == "exited":
            if task is None or identity not in self._ended:
                # Once more: a follower may be sent away before the last lines.
                self._ended.add(identity)
                task = self._tasks[identity] = asyncio.create_task(
                    self._copy(container, task), name="docker-log"
                )
            await asyncio.wait((task,), timeout=FINISH_SECONDS)

    async def forget(self, identity: str) -> None:
        """Stop copying a container's log."""
        self._ended.discard(identity)
        if task := self._tasks.pop(identity, None):
            await drop(task)

    async def close(self) -> None:
        """Stop all."""
        for identity in tuple(self._tasks):
            await self.forget(identity)

    async def _copy(self, container: JsonObject, follower: asyncio.Task[None] | None) -> None:
        if follower is not None:
            await follower
        config = container["Config"]
        params = {"stdout": 1, "stderr": 1, "timestamps": 1, "follow": int(container["State"]["Running"])}
        try:
            file = await asyncio.to_thread(LogFile, Path(config["Labels"][LOG_PATH]), tty=config["Tty"])
            await asyncio.to_thread(file.append, b"")
            async with aclosing(
                self._docker.stream("GET", f"/containers/{container['Id']}/logs", params=params)
            ) as pieces:
                await _write_batches(pieces, file)
            await asyncio.to_thread(file.append, b"")
        except (ContainerRuntimeError, OSError) as error:
            log.info("the log of %s is continued later: %s", container["Name"], error)
            self._ended.discard(container["Id"])
