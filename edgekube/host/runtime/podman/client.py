"""Runs the blocking calls of podman-py in a small thread pool.

A call cannot be canceled once it has started, and podman completes a request even if the client has
disconnected. After RuntimeUnavailable, a timeout or a cancellation, the operation may therefore still have
taken place. Callers must check the container's state before they decide what to do next.

podman-py is imported without its optional dependencies or those of `requests`, which saves 5 MiB of memory.
"""

import asyncio
import socket
import sys
import threading
import warnings
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from edgekube.host.runtime.base import RuntimeUnavailable
from edgekube.host.runtime.engine.connection import EngineApiError
from edgekube.host.runtime.podman.connection import API_VERSION, PodmanSocket

THREADS = 6
"""The maximum number of concurrent calls. Podman does not get faster with more."""
Params = Mapping[str, str | int]
T = TypeVar("T")

UNUSED_MODULES = ("rich", "chardet", "charset_normalizer")
"""Optional libraries for terminal progress bars and for guessing the encoding of responses.

Without them UTF-8 is assumed, which is what podman uses.
"""


@dataclass(frozen=True, slots=True)
class ApiRequest:
    """A raw request to podman's API, for operations that podman-py does not support as needed.

    `timeout` is in seconds, and 0 selects the client's default.
    """

    method: str
    path: str
    params: Params | None = None
    body: Any = None
    """The request body, which is sent as JSON."""
    headers: Mapping[str, str] | None = None
    timeout: float = 0.0


class PodmanClientPool:
    """Holds a PodmanClient for the socket at `path`, and the threads that use it.

    `timeout` is the time to wait for each response, in seconds. `idle_seconds` is the time without clients
    after which the service exits, or 0 if it never does. Any method can raise EngineApiError or
    RuntimeUnavailable.
    """

    def __init__(self, path: Path, *, timeout: float = 30.0, idle_seconds: float = 0.0) -> None:
        self._socket = PodmanSocket(path, timeout=timeout, idle_seconds=idle_seconds)
        self._path = path
        self._timeout = timeout
        self._threads = ThreadPoolExecutor(THREADS, "podman")
        self._client_lock = threading.Lock()
        self._client: Any = None
        self.changes = 0
        """The number of raw requests that may have changed something, including those that failed."""

    async def call(self, function: Callable[[Any], T]) -> T:
        """Call `function` with the PodmanClient in a worker thread and return its result."""
        await self._socket.postpone_exit()
        return await self._run(self._threads, lambda: function(self._get_client()))

    async def request(self, request: ApiRequest) -> Any:
        """Send a request and return the decoded JSON response, or None if the response is empty."""
        content = await self.send(request)
        return msgspec.json.decode(content) if content.strip() else None

    async def send(self, request: ApiRequest) -> bytes:
        """Send a request and return the raw response body."""
        try:
            content: bytes = await self.call(lambda client: self._send(client, request).content)
        finally:
            if request.method != "GET":
                self.changes += 1
        return content

    async def lines(self, request: ApiRequest, *, stall: float | None = None) -> AsyncIterator[bytes]:
        """Yield the lines of a streamed response as they arrive.

        The stream fails if no line arrives for `stall` seconds. None disables this timeout.
        """
        await self._socket.postpone_exit()
        stream = _Stream()
        thread = ThreadPoolExecutor(1, "podman-stream")

        def open_stream() -> Iterator[bytes]:
            return stream.open(self._send(self._get_client(), request, stream=True), stall)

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
        """Close idle connections, and let each thread exit after its current call.

        The pool can still be used afterward, and then opens new connections.
        """
        self._threads.shutdown(wait=False)
        self._threads = ThreadPoolExecutor(THREADS, "podman")
        if self._client is not None:
            self._client.close()

    async def _run(self, threads: ThreadPoolExecutor, function: Callable[[], T]) -> T:
        try:
            return await asyncio.get_running_loop().run_in_executor(threads, function)
        # podman-py reports all service errors as exceptions of the requests library, which are OSErrors.
        except OSError as error:
            response = getattr(error, "response", None)
            if response is None:
                raise RuntimeUnavailable(self._describe_error(error)) from error
            message = getattr(error, "explanation", "") or str(error)
            raise EngineApiError(response.status_code, message, str(error.args[0])) from error

    def _describe_error(self, error: OSError) -> str:
        if "timed out" in f"{error} {error.__cause__}":
            return "podman did not respond in time"
        reason: BaseException = error
        while cause := reason.__cause__ or reason.__context__:
            reason = cause
        return f"a request to podman at {self._path} failed: {reason}"

    def _get_client(self) -> Any:
        with self._client_lock:
            if self._client is None:
                self._client = load_podman_client()(
                    base_url=f"http+unix://{self._path}",
                    version=API_VERSION,
                    timeout=self._timeout,
                    max_pool_size=THREADS,
                )
                # Otherwise requests looks for proxy variables and a .netrc file on every call.
                self._client.api.trust_env = False
                # Podman's service does not exit while a connection is open, even if it is unused.
                self._client.api.headers["Connection"] = "close"
            return self._client

    def _send(self, client: Any, request: ApiRequest, *, stream: bool = False) -> Any:
        body = {} if request.body is None else {"data": msgspec.json.encode(request.body)}
        send = getattr(client.api, request.method.lower())
        # `_Stream` closes its socket itself, and can find it only on a persistent connection.
        persistent = {"Connection": "keep-alive"} if stream else {}
        response = send(
            request.path,
            params=request.params,
            headers={"Content-Type": "application/json", **persistent, **(request.headers or {})},
            timeout=request.timeout or self._timeout,
            stream=stream,
            **body,
        )
        response.raise_for_status()
        return response


class _Stream:
    """A streamed response that a thread reads and that the event loop can interrupt."""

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
        """Shut down the socket to wake up the thread that is reading podman's streamed response."""
        self._interrupted = True
        if self._socket is not None:
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        if self._response is not None:
            self._response.close()


def load_podman_client() -> Any:
    """Import and return the PodmanClient class. The first call is slow, so make it in a thread."""
    with warnings.catch_warnings(), _block_imports(UNUSED_MODULES):
        # requests warns when it has no library for guessing encodings.
        warnings.filterwarnings("ignore", message="Unable to find acceptable character detection")
        from podman import PodmanClient  # noqa: PLC0415 - only nodes need it

    return PodmanClient


@contextmanager
def _block_imports(names: tuple[str, ...]) -> Iterator[None]:
    """Temporarily make importing these modules raise ImportError, unless they are already loaded.

    Python does this for modules whose entry in `sys.modules` is None.
    """
    hidden = [name for name in names if name not in sys.modules]
    sys.modules.update(dict.fromkeys(hidden))  # type: ignore[arg-type]
    try:
        yield
    finally:
        for name in hidden:
            del sys.modules[name]
