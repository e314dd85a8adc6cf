"""Carries the streams of a process over an upgraded HTTP connection, using Docker's attach protocol."""

import asyncio
import time

from edgekube.host.runtime.base import ContainerRuntimeError, RuntimeUnavailable
from edgekube.host.runtime.engine.connection import EngineApiError, EngineSocket
from edgekube.lib.net.http1 import ClientConnection

STDOUT = 1
CHUNK_BYTES = 32768
HEADER_BYTES = 8
POLL_INTERVAL_SECONDS = 0.02
RETRY_TIMEOUT_SECONDS = 5.0
SLOW_READER_SECONDS = 1.0
"""If reads are further apart than this, podman might discard a finished exec session before its exit code is
fetched. Podman's exit_command_delay is 5 seconds.
"""


class EngineSession:
    """An exec or attach session on an upgraded connection.

    `target` is the API path of the exec session or of the attached container.
    """

    def __init__(
        self, engine: EngineSocket, connection: ClientConnection, *, target: str, tty: bool, close_stdin: bool
    ) -> None:
        self._engine = engine
        self._reader = connection.reader
        self._writer = connection.writer
        self._target = target
        self._tty = tty
        self._close_stdin = close_stdin
        self._channel = STDOUT
        self._remaining_bytes = 0
        self._ended = False
        self._exit_code: int | None = None if target.startswith("/exec/") else 0
        self._last_read = time.monotonic()

    async def write(self, data: bytes) -> None:
        """Write to the process's stdin. It is not an error if the process has stopped reading."""
        try:
            if data:
                self._writer.write(data)
                await self._writer.drain()
            elif self._close_stdin and self._writer.can_write_eof():
                self._writer.write_eof()
        except OSError:
            return

    async def read(self) -> tuple[int, bytes] | None:
        """Return the next (channel, data) chunk, or None when the output has ended.

        Without a terminal, output arrives in Docker's attach format, in which each frame has an 8-byte
        header.
        """
        if self._ended:
            return None
        if time.monotonic() - self._last_read > SLOW_READER_SECONDS:
            await self._fetch_exit_code()
        try:
            chunk = await self._read_chunk()
        except (asyncio.IncompleteReadError, OSError):
            chunk = None
        if chunk is None:
            self._ended = True
            await self._fetch_exit_code()
        return chunk

    async def resize(self, width: int, height: int) -> None:
        """Resize the terminal, retrying while the process is still starting."""
        deadline = time.monotonic() + RETRY_TIMEOUT_SECONDS
        while True:
            try:
                await self._engine.request("POST", f"{self._target}/resize", params={"w": width, "h": height})
            except EngineApiError as error:
                if time.monotonic() > deadline or error.status == 404 or self._ended:
                    raise ContainerRuntimeError(str(error)) from error
                await asyncio.sleep(POLL_INTERVAL_SECONDS)
            else:
                return

    async def wait(self) -> int:
        """Wait for the process to exit and return its exit code. Unread output is discarded."""
        while await self.read() is not None:
            pass
        deadline = time.monotonic() + RETRY_TIMEOUT_SECONDS
        while self._exit_code is None:
            await self._fetch_exit_code()
            if self._exit_code is None and time.monotonic() > deadline:
                raise RuntimeUnavailable(
                    f"{self._engine.name} did not report the exit code of the process in the container"
                )
            await asyncio.sleep(0 if self._exit_code is not None else POLL_INTERVAL_SECONDS)
        return self._exit_code

    async def close(self) -> None:
        """Close the connection of this exec or attach session."""
        self._ended = True
        self._writer.close()

    async def _read_chunk(self) -> tuple[int, bytes] | None:
        if self._tty:
            data = await self._reader.read(CHUNK_BYTES)
            return (STDOUT, data) if data else None
        while not self._remaining_bytes:
            header = await self._reader.readexactly(HEADER_BYTES)
            self._channel = header[0]
            self._remaining_bytes = int.from_bytes(header[4:], "big")
        data = await self._reader.read(min(self._remaining_bytes, CHUNK_BYTES))
        self._remaining_bytes -= len(data)
        return (self._channel, data) if data else None

    async def _fetch_exit_code(self) -> None:
        if self._exit_code is None and self._ended:
            self._exit_code = (await self._engine.request("GET", f"{self._target}/json"))["ExitCode"]
