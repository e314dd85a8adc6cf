"""The asyncio HTTPS transport, based on aiohttp. For blocking requests, see `client.rest`."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from types import TracebackType
from typing import Any, Self

import aiohttp
import msgspec

from edgekube.api.errors import Unauthorized, from_tree
from edgekube.client.base import METHODS, ApiRequest, RawWatchEvent, Unreachable
from edgekube.client.errors import KubeconfigError, error_of
from edgekube.client.kubeconfig import ClientConfig
from edgekube.lib.net.client_errors import describe_client_error

CONNECT_TIMEOUT_SECONDS = 10.0
"""The timeout for opening a connection."""
REQUEST_TIMEOUT_SECONDS = 60.0
"""The timeout for a whole request. It does not apply to watches."""


class _Line(msgspec.Struct):
    type: str
    object: msgspec.Raw


class HttpsTransport:
    """An `ApiTransport` that connects to one cluster over HTTPS. Use it with `async with`.

    Args:
        config: The server and the credentials.
        reload: Reads `config` again. It is called after a request has failed to connect or to authenticate,
            so that a long-running client uses the new kubeconfig after a renewal or a CA rotation.
    """

    def __init__(self, config: ClientConfig, *, reload: Callable[[], ClientConfig] | None = None) -> None:
        self.config = config
        self._reload = reload
        self._session: aiohttp.ClientSession | None = None

    async def __aenter__(self) -> Self:
        self._open(self.config)
        return self

    def _open(self, config: ClientConfig) -> None:
        tls: Any = config.ssl_context() if config.server.startswith("https") else False
        self.config = config
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=tls, limit=32),
            headers=[("Accept", "application/json"), *config.headers()],
            timeout=aiohttp.ClientTimeout(total=REQUEST_TIMEOUT_SECONDS, connect=CONNECT_TIMEOUT_SECONDS),
            read_bufsize=1 << 20,
        )

    @asynccontextmanager
    async def _reloading_after_failure(self) -> AsyncIterator[None]:
        """Turn connection errors into Unreachable, and switch to a changed kubeconfig for later requests."""
        try:
            try:
                yield
            except (aiohttp.ClientError, TimeoutError, OSError) as error:
                raise Unreachable(f"{self.config.server}: {describe_client_error(error)}") from error
        except (Unreachable, Unauthorized):
            with suppress(KubeconfigError, OSError, ValueError):
                if self._reload and (config := await asyncio.to_thread(self._reload)) != self.config:
                    previous = self.session
                    self._open(config)
                    await previous.close()
            raise

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._session is not None:
            await self._session.close()
            # Let aiohttp's TLS transports finish closing, as its documentation on graceful shutdown
            # recommends.
            await asyncio.sleep(0)

    @property
    def session(self) -> aiohttp.ClientSession:
        """The open aiohttp session, which callers can use for WebSocket streams."""
        if self._session is None:
            raise Unreachable("cannot send a request to the API server, because the client is not open")
        return self._session

    async def do(self, call: ApiRequest) -> bytes:
        """Send an API request and return the body of the successful response."""
        return await self.raw(
            METHODS[call.verb], _path(call), call.query, call.body, accept="", content_type=call.content_type
        )

    async def raw(
        self,
        method: str,
        path: str,
        query: Any = None,
        body: bytes = b"",
        *,
        accept: str = "",
        content_type: str = "application/json",
    ) -> bytes:
        """Send a request to any path on the server, and return the response body.

        Args:
            method: The HTTP method.
            path: The URL path, relative to the server's URL.
            query: The query parameters, in any form that aiohttp accepts.
            body: The request body.
            accept: The Accept header, or "" for JSON.
            content_type: The media type of the body.

        Raises:
            StatusError: The server returned an error.
            Unreachable: The server did not respond.
        """
        headers = {"Content-Type": content_type} if body else {}
        if accept:
            headers["Accept"] = accept
        async with self._reloading_after_failure():
            async with self.session.request(
                method,
                self.config.server + path,
                params=query,
                data=body or None,
                headers=headers,
                server_hostname=self.config.server_name or None,
            ) as response:
                data = await response.read()
            if response.status >= 400:
                raise error_of(response.status, data)
        return data

    async def watch(self, call: ApiRequest) -> AsyncIterator[RawWatchEvent]:
        """Start an API watch, and yield its events until the server closes it."""
        timeout = aiohttp.ClientTimeout(total=None, connect=CONNECT_TIMEOUT_SECONDS)
        decoder = msgspec.json.Decoder(_Line)
        try:
            async with (
                self._reloading_after_failure(),
                self.session.get(
                    self.config.server + _path(call),
                    params=call.query,
                    timeout=timeout,
                    server_hostname=self.config.server_name or None,
                ) as response,
            ):
                if response.status >= 400:
                    raise error_of(response.status, await response.read())
                async for line in lines_of(response.content):
                    event = decoder.decode(line)
                    if event.type == "ERROR":
                        raise from_tree(msgspec.json.decode(event.object))
                    yield RawWatchEvent(event.type, bytes(event.object))
        except msgspec.DecodeError as error:
            raise Unreachable(
                f"the API server {self.config.server} sent an invalid watch event: {error}"
            ) from error


async def lines_of(content: aiohttp.StreamReader) -> AsyncIterator[bytes]:
    """Yield the non-empty lines of a stream, without the length limit of `readline`."""
    parts: list[bytes] = []
    async for chunk in content.iter_any():
        first, *lines = chunk.split(b"\n")
        parts.append(first)
        for line in lines:
            if whole := b"".join(parts):
                yield whole
            parts = [line]


def _path(call: ApiRequest) -> str:
    return call.resource.path(call.namespace, call.name, call.subresource)
