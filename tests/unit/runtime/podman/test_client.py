"""Both clients of podman's API, podman-py's and our own, against a service that fails in every way."""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from edgekube.runtime.base import ImagePullError, RuntimeUnavailable
from edgekube.runtime.engine.connection import EngineApiError
from edgekube.runtime.podman.client import THREADS, ApiRequest, PodmanClientPool
from edgekube.runtime.podman.connection import PodmanSocket
from edgekube.runtime.podman.images.manager import PodmanImages, PullOptions
from edgekube.runtime.podman.images.mounts import ImageMounts

CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"


class Service:
    """A socket that answers every request with the same bytes, piece by piece."""

    def __init__(self, path: Path, pieces: tuple[bytes, ...], *, hang: bool) -> None:
        self.path = path
        self.pieces = pieces
        self.hang = hang
        # Short only where no answer is to come.
        self.timeout = 0.2 if hang and not pieces else 10.0
        self.requests: list[bytes] = []
        self.released = asyncio.Event()
        self.connections: set[asyncio.Task[None]] = set()
        self.left = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections.add(asyncio.current_task())
        self.requests.append(await reader.readuntil(b"\r\n\r\n"))
        for piece in self.pieces:
            writer.write(piece)
            await writer.drain()
            await asyncio.sleep(0)
        if self.hang:
            gone = asyncio.create_task(reader.read())
            released = asyncio.create_task(self.released.wait())
            await asyncio.wait((gone, released), return_when=asyncio.FIRST_COMPLETED)
            self.left += gone.done()
            released.cancel()
            gone.cancel()
        writer.close()


@asynccontextmanager
async def answering(tmp_path: Path, *pieces: bytes, hang: bool = False) -> AsyncIterator[Service]:
    service = Service(tmp_path / "s", pieces, hang=hang)
    server = await asyncio.start_unix_server(service.serve, service.path)
    try:
        yield service
    finally:
        service.released.set()
        server.close()
        await asyncio.gather(*service.connections)
        service.path.unlink()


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


either = pytest.mark.parametrize("ask", [by_podman_py, by_own_connection])
each = pytest.mark.parametrize("ask", [by_podman_py, by_own_connection, by_upgrade])


@either
async def test_plain_chunked_empty_and_large_answers(tmp_path, ask):
    async with answering(
        tmp_path, b"HTTP/1.1 200 OK\r\nContent-Length: 7\r\n\r\n", b'{"a":', b"1}"
    ) as service:
        assert await ask(service) == {"a": 1}
        assert service.requests[0].startswith(b"GET /v4.0.0/libpod/x?q=a+b HTTP/1.1\r\n")
    async with answering(tmp_path, CHUNKED, b"3\r\n[1,\r\n", b"2", b"\r\n2", b"]\r\n0\r\n\r\n") as service:
        assert await ask(service) == [1, 2]
    async with answering(tmp_path, b"HTTP/1.1 204 No Content\r\n\r\n", hang=True) as service:
        assert await ask(service, "POST") is None
    body = b"[" + b",".join(b"%d" % n for n in range(200_000)) + b"]"
    pieces = [body[start : start + 50_000] for start in range(0, len(body), 50_000)]
    chunks = [b"%x\r\n%s\r\n" % (len(piece), piece) for piece in pieces]
    async with answering(tmp_path, CHUNKED, *chunks, b"0\r\n\r\n") as service:
        assert await ask(service) == list(range(200_000))


@each
async def test_errors_carry_podmans_words(tmp_path, ask):
    body = b'{"cause":"inner","message":"outer","response":409}'
    head = b"HTTP/1.1 409 Conflict\r\nContent-Length: %d\r\n\r\n" % len(body)
    async with answering(tmp_path, head + body) as service:
        with pytest.raises(EngineApiError, match="outer") as caught:
            await ask(service)
        assert (caught.value.status, caught.value.cause) == (409, "inner")
    async with answering(tmp_path, b"HTTP/1.1 500 Oh\r\nContent-Length: 5\r\n\r\nplain") as service:
        with pytest.raises(EngineApiError, match="plain"):
            await ask(service)


@either
@pytest.mark.parametrize(
    "answer",
    [
        b"",
        b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nshort",
        CHUNKED + b"5\r\nab",
        CHUNKED + b"zz\r\n",
    ],
)
async def test_a_service_that_dies_in_the_middle_may_have_done_it(tmp_path, ask, answer):
    async with answering(tmp_path, answer) as service:
        with pytest.raises(RuntimeUnavailable):
            await ask(service)
        async with pool(service) as podman:
            with pytest.raises(RuntimeUnavailable):
                async for _ in podman.lines(ApiRequest("GET", "/x")):
                    pass


@each
async def test_a_service_that_hangs_or_is_not_there(tmp_path, ask):
    async with answering(tmp_path, hang=True) as service:
        with pytest.raises(RuntimeUnavailable, match="does not answer"):
            await ask(service)
    with pytest.raises(RuntimeUnavailable, match="No such file"):
        await ask(service)


async def test_lines_come_whole_and_as_they_come(tmp_path):
    chunks = [b"4\r\none\n\r\n", b"2\r\ntw\r\n", b"6\r\no\n\nend\r\n", b"0\r\n\r\n"]
    async with answering(tmp_path, CHUNKED, *chunks) as service, pool(service) as podman:
        assert [line async for line in podman.lines(ApiRequest("GET", "/x"))] == [b"one", b"two", b"end"]
    async with answering(tmp_path, CHUNKED + b"2\r\na\n\r\n", hang=True) as service, pool(service) as podman:
        lines = podman.lines(ApiRequest("GET", "/x"), stall=0.05)
        assert await anext(lines) == b"a"
        with pytest.raises(RuntimeUnavailable, match="does not answer"):
            await anext(lines)


async def test_a_stream_that_nobody_reads_any_more_gives_its_thread_back(tmp_path):
    async with answering(tmp_path, CHUNKED, b"2\r\na\n\r\n", hang=True) as service, pool(service) as podman:
        for _ in range(3):
            lines = podman.lines(ApiRequest("GET", "/x"))
            assert await anext(lines) == b"a"
            reading = asyncio.ensure_future(anext(lines))
            await asyncio.sleep(0.01)
            reading.cancel()
            await asyncio.wait((reading,))
            await lines.aclose()
        async with asyncio.timeout(10):
            while service.left < 3 or any(t.name.startswith("podman-stream") for t in threading.enumerate()):
                await asyncio.sleep(0.01)


async def test_many_calls_share_few_threads_and_connections(tmp_path):
    answer = b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 1\r\n\r\n1"
    async with answering(tmp_path, answer) as service, pool(service) as podman:
        answers = await asyncio.gather(*(podman.request(ApiRequest("GET", "/x")) for _ in range(50)))
        assert answers == [1] * 50
        assert sum(thread.name.startswith("podman") for thread in threading.enumerate()) <= THREADS


async def test_a_pulls_error_hides_in_a_good_answer(tmp_path):
    async def pulled(service):
        async with pool(service) as podman:
            mounts = ImageMounts(podman, tmp_path / "files")
            return await PodmanImages(podman, mounts, pulls=PullOptions(insecure=("localhost",))).pull(
                "localhost/x:1"
            )

    def stream(text):
        return CHUNKED, b"%x\r\n%s\r\n0\r\n\r\n" % (len(text), text)

    async with answering(
        tmp_path, *stream(b'{"stream":"Trying"}\n{"error":"manifest unknown"}\n')
    ) as service:
        with pytest.raises(ImagePullError, match="manifest unknown"):
            await pulled(service)
    async with answering(tmp_path, *stream(b'{"stream":"Trying"}\n')) as service:
        with pytest.raises(ImagePullError, match="no image"):
            await pulled(service)
    async with answering(
        tmp_path, *stream(b'{"stream":"Copying"}\n{"images":["abc"],"id":"abc"}\n')
    ) as service:
        assert await pulled(service) == "abc"
        assert b"tlsVerify=false" in service.requests[0]
