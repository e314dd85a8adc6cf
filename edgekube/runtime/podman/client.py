"""
podman-py in a small thread pool: its calls block.

A call that has begun cannot be cancelled, and podman finishes what it was asked even when nobody waits
for the answer. So RuntimeUnavailable, a time-out and a cancelled caller all say the same: the operation
may have happened. Callers look at the container's state before they decide what to do next.
"""

import asyncio
import socket
import threading
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from edgekube.runtime.base import RuntimeUnavailable
from edgekube.runtime.engine.connection import EngineApiError
from edgekube.runtime.podman.podman_py import load_podman_client

API_VERSION = "4.0.0"
"""Of libpod's API: podman 4.x and 5.x serve it."""
THREADS = 6
"""Calls at a time; podman itself does not get faster with more."""
Params = Mapping[str, str | int]
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class ApiRequest:
    """A call that podman-py's managers do not offer as we need it. `timeout` in seconds; 0: the client's."""

    method: str
    path: str
    params: Params | None = None
    body: Any = None
    """Sent as JSON."""
    headers: Mapping[str, str] | None = None
    timeout: float = 0.0


class PodmanClientPool:
    """
    A PodmanClient for the service at `path`, and the threads that use it.

    `timeout` in seconds limits the wait for each answer. All methods raise EngineApiError and RuntimeUnavailable.
    """

    def __init__(self, path: Path, *, timeout: float = 30.0) -> None:
        self._path = path
        self._timeout = timeout
        self._threads = ThreadPoolExecutor(THREADS, "podman")
        self._connecting = threading.Lock()
        self._client: Any = None

    async def call(self, function: Callable[[Any], T]) -> T:
        """Return what `function` makes of the client, in a thread."""
        return await self._run(self._threads, lambda: function(self._connected()))

    async def request(self, request: ApiRequest) -> Any:
        """Send a request; return the decoded answer, None if it is empty."""
        content = await self.send(request)
        return msgspec.json.decode(content) if content.strip() else None

    async def send(self, request: ApiRequest) -> bytes:
        """Send a request; return the answer as it is."""
        content: bytes = await self.call(lambda client: self._send(client, request).content)
        return content

    async def lines(self, request: ApiRequest, *, stall: float | None = None) -> AsyncIterator[bytes]:
        """Yield the lines of a streamed answer as they come; `stall` seconds without one are a failure."""
        stream = _Stream()
        thread = ThreadPoolExecutor(1, "podman-stream")

        def open_stream() -> Iterator[bytes]:
            return stream.open(self._send(self._connected(), request, stream=True), stall)

        try:
            lines = await self._run(thread, open_stream)
            while (line := await self._run(thread, lambda: next(lines, None))) is not None:
                if line.strip():
                    yield line
        finally:
            stream.interrupt()
            thread.submit(stream.close)
            thread.shutdown(wait=False)

    def close(self) -> None:
        """Close idle connections; threads end with the calls they are in. A later call opens new ones."""
        self._threads.shutdown(wait=False)
        self._threads = ThreadPoolExecutor(THREADS, "podman")
        if self._client is not None:
            self._client.close()

    async def _run(self, threads: ThreadPoolExecutor, function: Callable[[], T]) -> T:
        try:
            return await asyncio.get_running_loop().run_in_executor(threads, function)
        # All errors of podman-py that speak of the service are requests', which are OSErrors.
        except OSError as error:
            response = getattr(error, "response", None)
            if response is None:
                raise RuntimeUnavailable(self._why(error)) from error
            message = getattr(error, "explanation", "") or str(error)
            raise EngineApiError(response.status_code, message, str(error.args[0])) from error

    def _why(self, error: OSError) -> str:
        if "timed out" in f"{error} {error.__cause__}":
            return "podman does not answer in time"
        reason: BaseException = error
        while deeper := reason.__cause__ or reason.__context__:
            reason = deeper
        return f"podman at {self._path}: {reason}"

    def _connected(self) -> Any:
        with self._connecting:
            if self._client is None:
                self._client = load_podman_client()(
                    base_url=f"http+unix://{self._path}",
                    version=API_VERSION,
                    timeout=self._timeout,
                    max_pool_size=THREADS,
                )
                # Or requests searches the environment for proxies, and the disk for a .netrc, at every call.
                self._client.api.trust_env = False
            return self._client

    def _send(self, client: Any, request: ApiRequest, *, stream: bool = False) -> Any:
        body = {} if request.body is None else {"data": msgspec.json.encode(request.body)}
        send = getattr(client.api, request.method.lower())
        response = send(
            request.path,
            params=request.params,
            headers={"Content-Type": "application/json", **(request.headers or {})},
            timeout=request.timeout or self._timeout,
            stream=stream,
            **body,
        )
        response.raise_for_status()
        return response


class _Stream:
    """A streamed answer that one thread reads and the event loop can end."""

    def __init__(self) -> None:
        self._response: Any = None
        self._socket: socket.socket | None = None
        self._interrupted = False

    def open(self, response: Any, stall: float | None) -> Iterator[bytes]:
        self._response = response
        self._socket = response.raw.connection.sock
        assert self._socket is not None
        self._socket.settimeout(stall)
        if self._interrupted:
            self.interrupt()
        lines: Iterator[bytes] = response.iter_lines()
        return lines

    def interrupt(self) -> None:
        """Wake the thread that reads: a blocked read ends when the socket is shut down."""
        self._interrupted = True
        if self._socket is not None:
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        if self._response is not None:
            self._response.close()
