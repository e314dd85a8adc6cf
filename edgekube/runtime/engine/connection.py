"""Requests to a container engine's unix socket (HTTP/1.1)."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import msgspec

from edgekube.lib.net.http1 import ClientConnection, HttpError
from edgekube.runtime.base import ContainerRuntimeError, RuntimeUnavailable

ANSWER_LIMIT = 16 << 20
CLOSE = {"Connection": "close"}
UPGRADE = {"Connection": "Upgrade", "Upgrade": "tcp"}
Params = Mapping[str, str | int]


class EngineApiError(ContainerRuntimeError):
    """The engine answered with an HTTP error; `cause` is the text of the innermost error."""

    def __init__(self, status: int, message: str, cause: str) -> None:
        super().__init__(message)
        self.status = status
        self.cause = cause


class EngineSocket:
    """The service at `path`; a connection per request. All methods raise EngineApiError, RuntimeUnavailable."""

    name = ""
    prefix = ""
    """What all paths of the API begin with."""

    def __init__(self, path: Path, *, timeout: float = 30.0) -> None:
        self.path = path
        self._timeout = timeout

    async def request(
        self, method: str, path: str, *, params: Params | None = None, body: object = None
    ) -> Any:
        """Send a request; return the decoded answer, None if it is empty."""
        async with self._answering():
            connection, status = await self._sent(method, _target(path, params), CLOSE, body)
            content = await _content(connection)
        _check(status, content)
        return msgspec.json.decode(content) if content.strip() else None

    async def upgrade(
        self, path: str, *, params: Params | None = None, body: object = None
    ) -> ClientConnection:
        """POST, and return the connection, which then carries the process's streams in both directions."""
        async with self._answering():
            connection, status = await self._sent("POST", _target(path, params), UPGRADE, body)
            content = await _content(connection) if status >= 400 else b""
        _check(status, content)
        return connection

    async def stream(
        self,
        method: str,
        path: str,
        *,
        params: Params,
        body: object = None,
        headers: Mapping[str, str] | None = None,
    ) -> AsyncGenerator[bytes]:
        """Yield an answer in pieces, however long it lasts; a `body` that yields bytes is sent as it comes."""
        async with self._answering():
            connection, status = await self._sent(
                method, _target(path, params), {**CLOSE, **(headers or {})}, body
            )
            _check(status, await _content(connection) if status >= 400 else b"")
        try:
            async for piece in connection.body():
                yield piece
        except (OSError, HttpError) as error:
            raise RuntimeUnavailable(f"{self.name} at {self.path}: {error}") from error
        finally:
            connection.writer.close()

    async def ping(self) -> None:
        """Return when the service answers."""
        async with self._answering():
            connection, status = await self._sent("GET", _target("/_ping", None), CLOSE, None)
            content = await _content(connection)
        _check(status, content)

    async def _sent(
        self, method: str, target: str, headers: Mapping[str, str], body: object
    ) -> tuple[ClientConnection, int]:
        """Send a request on a new connection; return it with the answer's status."""
        connection = ClientConnection(*await asyncio.open_unix_connection(str(self.path)))
        try:
            fields = {"Host": self.name, "Content-Type": "application/json", **headers}
            content = (
                body
                if isinstance(body, AsyncIterator)
                else b""
                if body is None
                else msgspec.json.encode(body)
            )
            response = await connection.request(method, self.prefix + target, fields, body=content)
        except BaseException:
            connection.writer.close()
            raise
        return connection, response.status

    @asynccontextmanager
    async def _answering(self) -> AsyncIterator[None]:
        """Limit the wait for an answer, and translate the errors of a connection."""
        try:
            async with asyncio.timeout(self._timeout):
                yield
        except TimeoutError as error:
            raise RuntimeUnavailable(f"{self.name} does not answer within {self._timeout:g} s") from error
        except (OSError, HttpError) as error:
            raise RuntimeUnavailable(f"{self.name} at {self.path}: {error}") from error


def _target(path: str, params: Params | None) -> str:
    return path + (f"?{urlencode(params)}" if params else "")


async def _content(connection: ClientConnection) -> bytes:
    try:
        return await connection.read_body(ANSWER_LIMIT)
    finally:
        connection.writer.close()


def _check(status: int, content: bytes) -> None:
    if status < 400:
        return
    try:
        answer = msgspec.json.decode(content)
        error = EngineApiError(status, str(answer["message"]), str(answer.get("cause", "")))
    except (msgspec.DecodeError, KeyError, TypeError, AttributeError):
        error = EngineApiError(status, content.decode(errors="replace").strip() or f"HTTP {status}", "")
    raise error
