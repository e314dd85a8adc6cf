"""Test both Podman API clients, podman-py and the built-in one, against a faulty fake service."""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from edgekube.host.runtime.base import (
    ContainerNotFound,
    ImagePullError,
    RegistryCredentials,
    RuntimeUnavailable,
)
from edgekube.host.runtime.engine.connection import EngineApiError
from edgekube.host.runtime.podman.client import THREADS, ApiRequest, PodmanClientPool
from edgekube.host.runtime.podman.connection import PodmanSocket
from edgekube.host.runtime.podman.images.pull import _send_pull
from edgekube.host.runtime.podman.runtime import open_runtime
from tests.support.waiting import until

CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"


class Service:
    """A fake service that responds to every request with the same bytes, one piece at a time."""

    def __init__(self, path: Path, pieces: tuple[bytes, ...], *, hang: bool) -> None:
        self.path = path
        self.pieces = pieces
        self.hang = hang
        # The timeout is short only when no response is expected.
        self.timeout = 0.2 if hang and not pieces else 10.0
        self.requests: list[bytes] = []
        self.released = asyncio.Event()
        self.connections: set[asyncio.Task[None]] = set()
        self.disconnects = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections.add(asyncio.current_task())
        self.requests.append(await reader.readuntil(b"\r\n\r\n"))
        for piece in self.pieces:
            writer.write(piece)
            await writer.drain()
            await asyncio.sleep(0)
        if self.hang:
            disconnected = asyncio.create_task(reader.read())
            released = asyncio.create_task(self.released.wait())
            await asyncio.wait((disconnected, released), return_when=asyncio.FIRST_COMPLETED)
            self.disconnects += disconnected.done()
            released.cancel()
            disconnected.cancel()
        writer.close()


@asynccontextmanager
async def fake_service(tmp_path: Path, *pieces: bytes, hang: bool = False) -> AsyncIterator[Service]:
    service = Service(tmp_path / "s", pieces, hang=hang)
    server = await asyncio.start_unix_server(service.serve, service.path)
    try:
        yield service
    finally:
        service.released.set()
        server.close()
        await asyncio.gather(*service.connections)
        service.path.unlink(missing_ok=True)  # Python 3.13 removes the socket when the server closes.


@asynccontextmanager
async def pool(service: Service) -> AsyncIterator[PodmanClientPool]:
    podman = PodmanClientPool(service.path, timeout=service.timeout)
    try:
        yield podman
    finally:
        podman.close()


async def by_podman_py(service: Service, method: str = "GET") -> object:
    async with pool(service) as podman:
        return await podman.request(ApiRequest(method, "/x", {"q": "a b"}))


async def by_own_connection(service: Service, method: str = "GET") -> object:
    return await PodmanSocket(service.path, timeout=service.timeout).request(
        method, "/x", params={"q": "a b"}
    )


async def by_upgrade(service: Service) -> object:
    return await PodmanSocket(service.path, timeout=service.timeout).upgrade("/x")


with_request_clients = pytest.mark.parametrize("send", [by_podman_py, by_own_connection])
with_all_clients = pytest.mark.parametrize("send", [by_podman_py, by_own_connection, by_upgrade])


@with_request_clients
async def test_podman_client_reads_plain_chunked_empty_and_large_responses(tmp_path, send):
    async with fake_service(
        tmp_path, b"HTTP/1.1 200 OK\r\nContent-Length: 7\r\n\r\n", b'{"a":', b"1}"
    ) as service:
        assert await send(service) == {"a": 1}
        assert service.requests[0].startswith(b"GET /v4.0.0/libpod/x?q=a+b HTTP/1.1\r\n")
    async with fake_service(tmp_path, CHUNKED, b"3\r\n[1,\r\n", b"2", b"\r\n2", b"]\r\n0\r\n\r\n") as service:
        assert await send(service) == [1, 2]
    async with fake_service(tmp_path, b"HTTP/1.1 204 No Content\r\n\r\n", hang=True) as service:
        assert await send(service, "POST") is None
    body = b"[" + b",".join(b"%d" % n for n in range(200_000)) + b"]"
    pieces = [body[start : start + 50_000] for start in range(0, len(body), 50_000)]
    chunks = [b"%x\r\n%s\r\n" % (len(piece), piece) for piece in pieces]
    async with fake_service(tmp_path, CHUNKED, *chunks, b"0\r\n\r\n") as service:
        assert await send(service) == list(range(200_000))


@with_all_clients
async def test_podman_api_error_includes_message_from_podman(tmp_path, send):
    body = b'{"cause":"inner","message":"outer","response":409}'
    head = b"HTTP/1.1 409 Conflict\r\nContent-Length: %d\r\n\r\n" % len(body)
    async with fake_service(tmp_path, head + body) as service:
        with pytest.raises(EngineApiError, match="outer") as caught:
            await send(service)
        assert (caught.value.status, caught.value.cause) == (409, "inner")
    async with fake_service(tmp_path, b"HTTP/1.1 500 Oh\r\nContent-Length: 5\r\n\r\nplain") as service:
        with pytest.raises(EngineApiError, match="plain"):
            await send(service)


@with_request_clients
@pytest.mark.parametrize(
    "response",
    [
        b"",
        b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nshort",
        CHUNKED + b"5\r\nab",
        CHUNKED + b"zz\r\n",
    ],
)
async def test_truncated_podman_response_raises_runtime_unavailable(tmp_path, send, response):
    async with fake_service(tmp_path, response) as service:
        with pytest.raises(RuntimeUnavailable):
            await send(service)
        async with pool(service) as podman:
            with pytest.raises(RuntimeUnavailable):
                async for _ in podman.lines(ApiRequest("GET", "/x")):
                    pass


@with_all_clients
async def test_hung_or_missing_podman_service_raises_runtime_unavailable(tmp_path, send):
    async with fake_service(tmp_path, hang=True) as service:
        with pytest.raises(RuntimeUnavailable, match="did not respond"):
            await send(service)
        # A client in a thread can time out before the service accepts the connection, which would leak it.
        await until(lambda: service.requests)
    with pytest.raises(RuntimeUnavailable, match="No such file"):
        await send(service)


@pytest.mark.parametrize(
    "send",
    [lambda runtime: runtime.containers.inspect("x"), lambda runtime: runtime.sessions.reopen_log("x")],
    ids=["podman-py", "own connection"],
)
async def test_request_is_answered_although_an_exiting_service_drops_one_connection(tmp_path, send):
    body = b'{"cause":"no such container","message":"missing"}'
    responses = [b"", b"HTTP/1.1 404 Not Found\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body)]

    async def serve(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(responses.pop(0))
        writer.close()

    async with await asyncio.start_unix_server(serve, tmp_path / "s"):
        runtime = open_runtime(f"podman://{tmp_path}/s?data={tmp_path}")
        with pytest.raises(ContainerNotFound):
            await send(runtime)
        await runtime.close()


async def test_podman_stream_yields_complete_lines_as_they_arrive(tmp_path):
    chunks = [b"4\r\none\n\r\n", b"2\r\ntw\r\n", b"6\r\no\n\nend\r\n", b"0\r\n\r\n"]
    async with fake_service(tmp_path, CHUNKED, *chunks) as service, pool(service) as podman:
        assert [line async for line in podman.lines(ApiRequest("GET", "/x"))] == [b"one", b"two", b"end"]
    async with (
        fake_service(tmp_path, CHUNKED + b"2\r\na\n\r\n", hang=True) as service,
        pool(service) as podman,
    ):
        lines = podman.lines(ApiRequest("GET", "/x"), stall=0.05)
        assert await anext(lines) == b"a"
        with pytest.raises(RuntimeUnavailable, match="did not respond"):
            await anext(lines)


async def test_abandoned_podman_stream_releases_its_thread(tmp_path):
    async with (
        fake_service(tmp_path, CHUNKED, b"2\r\na\n\r\n", hang=True) as service,
        pool(service) as podman,
    ):
        for _ in range(3):
            lines = podman.lines(ApiRequest("GET", "/x"))
            assert await anext(lines) == b"a"
            reading = asyncio.ensure_future(anext(lines))
            await asyncio.sleep(0.01)
            reading.cancel()
            await asyncio.wait((reading,))
            await lines.aclose()
        async with asyncio.timeout(10):
            while service.disconnects < 3 or any(
                t.name.startswith("podman-stream") for t in threading.enumerate()
            ):
                await asyncio.sleep(0.01)


async def test_concurrent_podman_requests_use_bounded_thread_pool(tmp_path):
    response = b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 1\r\n\r\n1"
    older_threads = set(threading.enumerate())
    async with fake_service(tmp_path, response) as service, pool(service) as podman:
        responses = await asyncio.gather(*(podman.request(ApiRequest("GET", "/x")) for _ in range(50)))
        assert responses == [1] * 50
        threads = set(threading.enumerate()) - older_threads
        assert 0 < sum(thread.name.startswith("podman") for thread in threads) <= THREADS


async def test_image_pull_error_inside_http_200_stream_is_raised(tmp_path):
    async def pulled(service):
        async with pool(service) as podman:
            return await _send_pull(podman, "localhost/x:1", credentials=RegistryCredentials("ann", "secret"))

    def stream(text):
        return CHUNKED, b"%x\r\n%s\r\n0\r\n\r\n" % (len(text), text)

    async with fake_service(
        tmp_path, *stream(b'{"stream":"Trying"}\n{"error":"manifest unknown"}\n')
    ) as service:
        with pytest.raises(ImagePullError, match="manifest unknown"):
            await pulled(service)
    async with fake_service(tmp_path, *stream(b'{"stream":"Trying"}\n')) as service:
        with pytest.raises(ImagePullError, match="no image"):
            await pulled(service)
    async with fake_service(
        tmp_path, *stream(b'{"stream":"Copying"}\n{"images":["abc"],"id":"abc"}\n')
    ) as service:
        assert await pulled(service) == "abc"
        assert b"tlsVerify=false" in service.requests[0]
