"""The streams of a process over an upgraded connection (Docker's attach protocol)."""

import asyncio
import time

from edgekube.lib.net.http1 import ClientConnection
from edgekube.runtime.base import ContainerRuntimeError, RuntimeUnavailable
from edgekube.runtime.engine.connection import EngineApiError, EngineSocket

STDOUT = 1
PIECE = 32768
HEADER = 8
POLL = 0.02
PATIENCE = 5.0
SLOW_READER = 1.0
"""Seconds between two reads after which podman might forget an ended exec before we ask (exit_command_delay is 5)."""


class EngineSession:
    """An upgraded connection; `target` is the API path of the exec session or of the container attached to."""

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
        self._left = 0
        self._ended = False
        self._code: int | None = None if target.startswith("/exec/") else 0
        self._last_read = time.monotonic()

    async def write(self, data: bytes) -> None:
        """Write; no error if the process no longer reads."""
        try:
            if data:
                self._writer.write(data)
                await self._writer.drain()
            elif self._close_stdin and self._writer.can_write_eof():
                self._writer.write_eof()
        except OSError:
            return

    async def read(self) -> tuple[int, bytes] | None:
        """Read; without a terminal the output comes in frames of 8 + n bytes (Docker's attach format)."""
        if self._ended:
            return None
        if time.monotonic() - self._last_read > SLOW_READER:
            await self._fetch_exit_code()
        try:
            piece = await self._piece()
        except (asyncio.IncompleteReadError, OSError):
            piece = None
        if piece is None:
            self._ended = True
            await self._fetch_exit_code()
        return piece

    async def resize(self, width: int, height: int) -> None:
        """Resize, retrying while the process is being started."""
        deadline = time.monotonic() + PATIENCE
        while True:
            try:
                await self._engine.request("POST", f"{self._target}/resize", params={"w": width, "h": height})
            except EngineApiError as error:
                if time.monotonic() > deadline or error.status == 404 or self._ended:
                    raise ContainerRuntimeError(str(error)) from error
                await asyncio.sleep(POLL)
            else:
                return

    async def wait(self) -> int:
        """Return the exit code; unread output is dropped."""
        while await self.read() is not None:
            pass
        deadline = time.monotonic() + PATIENCE
        while self._code is None:
            await self._fetch_exit_code()
            if self._code is None and time.monotonic() > deadline:
                raise RuntimeUnavailable(f"{self._engine.name} does not tell the exit code")
            await asyncio.sleep(0 if self._code is not None else POLL)
        return self._code

    async def close(self) -> None:
        """Close the connection."""
        self._ended = True
        self._writer.close()

    async def _piece(self) -> tuple[int, bytes] | None:
        if self._tty:
            data = await self._reader.read(PIECE)
            return (STDOUT, data) if data else None
        while not self._left:
            header = await self._reader.readexactly(HEADER)
            self._channel = header[0]
            self._left = int.from_bytes(header[4:], "big")
        data = await self._reader.read(min(self._left, PIECE))
        self._left -= len(data)
        return (self._channel, data) if data else None

    async def _fetch_exit_code(self) -> None:
        if self._code is None and self._ended:
            self._code = (await self._engine.request("GET", f"{self._target}/json"))["ExitCode"]
