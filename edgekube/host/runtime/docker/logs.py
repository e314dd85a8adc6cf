"""Copies container output from Docker into CRI log files, because Docker has no CRI log driver."""

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, suppress
from pathlib import Path

from edgekube.host.runtime.base import ContainerRuntimeError
from edgekube.host.runtime.cri_log import STREAMS
from edgekube.host.runtime.docker.connection import DockerSocket
from edgekube.host.runtime.docker.translate import LOG_PATH
from edgekube.host.runtime.engine.session import HEADER_BYTES, STDOUT
from edgekube.lib.aio import cancel_and_wait, race
from edgekube.lib.json_types import JsonObject
from edgekube.lib.supervisor import Component, Restart, supervise

log = logging.getLogger(__name__)

TIMESTAMP_BYTES = len("2006-01-02T15:04:05.000000000Z")
MAX_MESSAGE_BYTES = TIMESTAMP_BYTES + 1 + (16 << 10)
"""The maximum size of a log message. Docker splits longer lines into parts that share one timestamp."""
MAX_BATCH_CHUNKS = 64
FINISH_TIMEOUT_SECONDS = 5.0
"""The longest delay in reporting a container's exit while the rest of its log is copied."""


class LogFile:
    """Appends Docker's log stream to a CRI log file, using blocking I/O.

    Docker sends the log from the beginning, so the records that the file already has are skipped.
    """

    def __init__(self, path: Path, *, tty: bool) -> None:
        self._path = path
        self._tty = tty
        self._buffer = b""
        self._last_timestamp = _read_last_timestamp(path)
        self._is_last_seen = False

    def append(self, data: bytes) -> None:
        """Process the next bytes of Docker's response. Pass b"" when the response ends.

        The file is opened on every call, because it may have been rotated.
        """
        records = []
        for channel, message in self._messages(data):
            timestamp = message[:TIMESTAMP_BYTES]
            text = message[TIMESTAMP_BYTES + 1 :]
            if self._is_new(timestamp):
                tag = b"F" if text.endswith(b"\n") else b"P"
                records.append(
                    b"%s %s %s %s\n" % (timestamp, STREAMS[channel], tag, text.removesuffix(b"\n"))
                )
        with open(self._path, "ab", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(b"".join(records))

    def _is_new(self, timestamp: bytes) -> bool:
        """Return whether a log record from Docker is newer than the last record in the log file.

        Once Docker has repeated the file's last record, all later records count as new. Their timestamps are
        ignored, because the clock may have been set back.
        """
        if timestamp == self._last_timestamp:
            self._is_last_seen = True
        elif self._is_last_seen or timestamp > self._last_timestamp:
            self._last_timestamp = b""
        return not self._last_timestamp

    def _messages(self, data: bytes) -> Iterator[tuple[int, bytes]]:
        """Split Docker's log stream into messages, and yield each as (channel, message).

        The channel is 1 for stdout or 2 for stderr. An incomplete message is buffered for the next call.
        """
        buffer = self._buffer + data
        offset = 0
        while offset < len(buffer):
            if self._tty:
                channel = STDOUT
                start = offset
                end = buffer.find(b"\n", offset, offset + MAX_MESSAGE_BYTES) + 1 or (
                    offset + MAX_MESSAGE_BYTES if data else len(buffer)
                )
            else:
                channel = buffer[offset]
                start = offset + HEADER_BYTES
                end = start + int.from_bytes(buffer[offset + 4 : start], "big")
            if end > len(buffer):
                break
            if channel in STREAMS:
                yield channel, buffer[start:end]
            offset = end
        self._buffer = buffer[offset:]


def _read_last_timestamp(path: Path) -> bytes:
    """Return the timestamp of the last record in a container's log, or b"" if it has none.

    Rotated log files are also searched.
    """
    for candidate in (path, *sorted(path.parent.glob(f"{path.name}.*"), reverse=True)):
        with suppress(FileNotFoundError), candidate.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - 3 * MAX_MESSAGE_BYTES))
            if complete_lines := file.read().split(b"\n")[:-1]:
                return complete_lines[-1][:TIMESTAMP_BYTES]
    return b""


async def _write_batches(chunks: AsyncIterator[bytes], file: LogFile) -> None:
    """Write Docker's log stream to the log file in batches, to avoid one write for each line."""
    queue: asyncio.Queue[bytes] = asyncio.Queue(MAX_BATCH_CHUNKS)

    async def read() -> None:
        async for chunk in chunks:
            await queue.put(chunk)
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
    """Runs one supervised loop for each container whose log is being copied."""

    def __init__(self, docker: DockerSocket) -> None:
        self._docker = docker
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._exited: set[str] = set()

    async def sync_log(self, container: JsonObject) -> None:
        """Follow the log of a running container, or finish copying the log of an exited one.

        `container` is Docker's inspect response.
        """
        container_id = container["Id"]
        state = container["State"]
        task = self._tasks.get(container_id)
        if state["Running"] and (task is None or task.done()):
            self._exited.discard(container_id)
            self._tasks[container_id] = asyncio.create_task(self._keep_copying(container, None))
        elif state["Status"] == "exited":
            if task is None or container_id not in self._exited:
                # Copy once more, because Docker may close a follow stream before the last lines.
                self._exited.add(container_id)
                task = self._tasks[container_id] = asyncio.create_task(self._keep_copying(container, task))
            await asyncio.wait((task,), timeout=FINISH_TIMEOUT_SECONDS)

    async def forget(self, container_id: str) -> None:
        """Stop copying a container's log."""
        self._exited.discard(container_id)
        if task := self._tasks.pop(container_id, None):
            await cancel_and_wait(task)

    async def close(self) -> None:
        """Stop copying all logs."""
        for container_id in tuple(self._tasks):
            await self.forget(container_id)

    async def _keep_copying(self, container: JsonObject, follower: asyncio.Task[None] | None) -> None:
        if follower is not None:
            await follower
        name = f"docker-log/{container['Name'].lstrip('/')}"
        await supervise(Component(name, lambda: self._copy(container), restart=Restart.ON_FAILURE))

    async def _copy(self, container: JsonObject) -> None:
        config = container["Config"]
        params = {"stdout": 1, "stderr": 1, "timestamps": 1, "follow": int(container["State"]["Running"])}
        try:
            file = await asyncio.to_thread(LogFile, Path(config["Labels"][LOG_PATH]), tty=config["Tty"])
            await asyncio.to_thread(file.append, b"")
            async with aclosing(
                self._docker.stream("GET", f"/containers/{container['Id']}/logs", params=params)
            ) as chunks:
                await _write_batches(chunks, file)
            await asyncio.to_thread(file.append, b"")
        except (ContainerRuntimeError, OSError) as error:
            log.warning("copying the log of %s failed and will resume later: %s", container["Name"], error)
            self._exited.discard(container["Id"])
