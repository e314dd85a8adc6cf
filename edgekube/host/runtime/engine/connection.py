"""Sends HTTP/1.1 requests to the Unix socket of a container engine."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import msgspec

from edgekube.host.runtime.base import (
    ContainerRuntimeError,
    RuntimeUnavailable,
)
from edgekube.host.runtime.engine.messages import start_cause
from edgekube.lib.net.http1 import ClientConnection, HttpError
from edgekube.lib.tasks import time_limit

MAX_RESPONSE_BYTES = 16 << 20
CLOSE = {"Connection": "close"}
UPGRADE = {"Connection": "Upgrade", "Upgrade": "tcp"}
Params = Mapping[str, str | int]


class EngineApiError(ContainerRuntimeError):
    """Docker or podman returned an HTTP error. `cause` is the text of the innermost error."""

    def __init__(self, status: int, message: str, cause: str) -> None:
        super().__init__(message, problem_reason=start_cause(message))
        self.status = status
        self.cause = cause


class EngineSocket:
    """A client for the Docker or podman API at the Unix socket `path`.

    It opens one connection per request. Any method can raise EngineApiError or RuntimeUnavailable.
    """

    name = ""
    prefix = ""
    """The prefix of all API paths."""

    def __init__(self, path: Path, *, timeout: float = 30.0) -> None:
        self.path = path
        self._timeout = timeout

    async def request(
        self, method: str, path: str, *, params: Params | None = None, body: object = None
    ) -> Any:
        """Send a request and return the decoded JSON response, or None if the response is empty.

        Args:
            path: The API path, without `prefix`.
            params: The query parameters.
            body: The request body, which is sent as JSON.
        """
        async with self._request_guard():
            connection, status = await self._send(method, _target(path, params), CLOSE, body)
            content = await _read_body(connection)
        _raise_for_status(status, content)
        return msgspec.json.decode(content) if content.strip() else None

    async def upgrade(
        self, path: str, *, params: Params | None = None, body: object = None
    ) -> ClientConnection:
        """Send a POST request and return the upgraded connection, which carries a process's streams.

        Args:
            path: The API path, without `prefix`.
            params: The query parameters.
            body: The request body, which is sent as JSON.
        """
        async with self._request_guard():
            connection, status = await self._send("POST", _target(path, params), UPGRADE, body)
            content = await _read_body(connection) if status >= 400 else b""
        _raise_for_status(status, content)
        return connection

    async def stream(
        self,
        method: str,
        path: str,
        *,
        params: Params,
        body: object = None,
        headers: Mapping[str, str] | None = None,
        accepted: asyncio.Event | None = None,
    ) -> AsyncGenerator[bytes]:
        """Send a request and yield the response body in chunks. Reading the body has no timeout.

        Args:
            path: The API path, without `prefix`.
            params: The query parameters.
            body: The request body. An async iterator of bytes is streamed, and any other value is sent as
                JSON.
            accepted: An event that is set when the headers of a successful response arrive.
        """
        async with self._request_guard():
            connection, status = await self._send(
                method, _target(path, params), {**CLOSE, **(headers or {})}, body
            )
            _raise_for_status(status, await _read_body(connection) if status >= 400 else b"")
        if accepted is not None:
            accepted.set()
        try:
            async for chunk in connection.body():
                yield chunk
        except (OSError, HttpError) as error:
            raise RuntimeUnavailable(
                f"cannot read the response from {self.name} at {self.path}: {error}"
            ) from error
        finally:
            connection.writer.close()

    async def ping(self) -> None:
        """Check that the container engine responds, and raise an error if it does not."""
        async with self._request_guard():
            connection, status = await self._send("GET", _target("/_ping", None), CLOSE, None)
            content = await _read_body(connection)
        _raise_for_status(status, content)

    async def _send(
        self, method: str, target: str, headers: Mapping[str, str], body: object
    ) -> tuple[ClientConnection, int]:
        """Send a request on a new connection, and return the connection and the response status."""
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
    async def _request_guard(self) -> AsyncIterator[None]:
        """Apply the request timeout, and convert connection errors to RuntimeUnavailable."""
        try:
            async with time_limit(self._timeout):
                yield
        except TimeoutError as error:
            raise RuntimeUnavailable(f"{self.name} did not respond within {self._timeout:g} s") from error
        except (OSError, HttpError) as error:
            raise RuntimeUnavailable(f"a request to {self.name} at {self.path} failed: {error}") from error


def _target(path: str, params: Params | None) -> str:
    return path + (f"?{urlencode(params)}" if params else "")


async def _read_body(connection: ClientConnection) -> bytes:
    try:
        return await connection.read_body(MAX_RESPONSE_BYTES)
    finally:
        connection.writer.close()


def _raise_for_status(status: int, content: bytes) -> None:
    if status < 400:
        return
    try:
        payload = msgspec.json.decode(content)
        message = str(payload["message"])
        cause = str(payload.get("cause", ""))
    except (msgspec.DecodeError, KeyError, TypeError, AttributeError):
        message = content.decode(errors="replace").strip() or f"HTTP {status}"
        cause = ""
    raise EngineApiError(status, message, cause)
