"""Tests what the OpenAPI handler keeps between requests, and the memory that its responses hold."""

import asyncio
import gc
import gzip
import socket
import threading
import tracemalloc

import pytest

from edgekube.apiserver.openapi import OpenApiHandler
from tests.support.apiserver.connections import listening, request
from tests.support.waiting import until

CLIENTS = 8


@pytest.mark.parametrize("path", ["/openapi/v2", "/openapi/v3/api/v1"])
async def test_clients_that_do_not_read_share_one_uncompressed_document(api, path):
    async with listening(api.server) as connect:
        clients = [await connect() for _ in range(CLIENTS + 1)]
        for client in clients:
            client.writer.write(request("GET", "/version"))
            await client.answer()
        first = clients.pop()
        first.writer.write(request("GET", path))
        code, headers, document = await first.answer()
        assert code == 200
        assert document["paths"]
        length = int(headers.partition("content-length: ")[2].split()[0])
        for connection in api.server.http.protocols.connections:
            sock = connection.transport.get_extra_info("socket")
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        tracemalloc.start()
        try:
            for client in clients:
                client.writer.write(request("GET", path))
                assert await client.reader.readline() == b"HTTP/1.1 200 OK\r\n"
                client.writer.transport.pause_reading()
            gc.collect()
            copies = [trace for trace in tracemalloc.take_snapshot().traces if trace.size >= length]
        finally:
            tracemalloc.stop()
        assert len(copies) == 1, f"{len(copies)} copies of {length} bytes"


@pytest.mark.parametrize(
    ("path", "builder"), [("/openapi/v2", "_build_v2"), ("/openapi/v3/api/v1", "_build")]
)
async def test_document_is_kept_if_its_client_gives_up_during_the_build(api, monkeypatch, path, builder):
    builds = []
    may_finish = threading.Event()

    def build_slowly(*_arguments, **_keywords):
        builds.append(path)
        may_finish.wait(30)
        return gzip.compress(b'{"paths": "built"}')

    monkeypatch.setattr(OpenApiHandler, builder, build_slowly)
    async with listening(api.server) as connect:
        impatient = await connect()
        impatient.writer.write(request("GET", path))
        await until(lambda: builds)
        impatient.writer.transport.abort()
        await until(lambda: not api.server.http.protocols.connections)
        await asyncio.sleep(0)
        may_finish.set()

        retry = await connect()
        retry.writer.write(request("GET", path))
        code, _, document = await retry.answer()
    assert (code, document) == (200, {"paths": "built"})
    assert len(builds) == 1
