"""Tests that converting, compressing and sending a large list does not multiply its size in memory."""

import asyncio
import gzip
import json
import os
import threading
import time
import tracemalloc
from types import SimpleNamespace

import pytest

from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.base.user import User
from edgekube.apiserver.serving import responses
from tests.support.apiserver.api import Api, running
from tests.support.apiserver.connections import MAPS
from tests.support.waiting import until

pytestmark = pytest.mark.attack("user", "exhausts the server's memory with copies of a large list")

MIB = 1 << 20
ADMIN = User("admin", ("system:masters", "system:authenticated"))


@pytest.mark.parametrize(
    "accept",
    [
        "application/vnd.kubernetes.protobuf",
        "application/json;as=Table;v=v1;g=meta.k8s.io",
        "application/yaml",
    ],
)
async def test_concurrent_requests_convert_one_large_list_at_a_time(make_server, store, accept, monkeypatch):
    async def always_yield(_self):
        await asyncio.sleep(0)

    monkeypatch.setattr(responses.TimeBudget, "checkpoint", always_yield)
    async with running(make_server(store)) as server:
        for number in range(12):
            await Api(server).post(MAPS, {"metadata": {"name": f"m{number}"}, "data": {"a": "x" * 10**6}})

        async def fetch():
            query = {"includeObject": "Object"}
            request = Request(method="GET", path=MAPS, user=ADMIN, query=query, headers={"accept": accept})
            response = await server.handler.answer(request)
            assert (response.code, response.length // 10**6) == (200, 12)

        await fetch()
        tracemalloc.start()
        try:
            await asyncio.gather(*(fetch() for _ in range(8)))
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert peak < 48 * MIB


@pytest.mark.parametrize("encoding", ["identity", "gzip"])
async def test_adjacent_large_items_are_processed_in_small_pieces(monkeypatch, encoding):
    written = []

    async def prepare(_self, _request):
        pass

    async def write(_self, piece):
        written.append(bytes(piece))

    monkeypatch.setattr(responses.web.StreamResponse, "prepare", prepare)
    monkeypatch.setattr(responses.web.StreamResponse, "write", write)
    parts = [json.dumps(os.urandom(MIB // 2).hex()).encode() for _ in range(10)] + [b"1"] * 1000
    raw = SimpleNamespace(method="GET", headers={"Accept-Encoding": encoding})
    await responses.send_body(raw, Response(body=parts), keep_alive=True)
    body = b"".join(written)
    assert (gzip.decompress(body) if encoding == "gzip" else body) == b",".join(parts)
    assert max(map(len, written)) < 2 * MIB


async def test_compression_stops_when_the_request_is_canceled(monkeypatch):
    sizes = []

    def compress(piece):
        sizes.append(len(piece))
        time.sleep(0.005)
        return b""

    monkeypatch.setattr(responses, "_compressor", lambda: SimpleNamespace(compress=compress, flush=bytes))
    raw = SimpleNamespace(method="GET", headers={"Accept-Encoding": "gzip"})
    task = asyncio.create_task(responses.send_body(raw, Response(body=[bytes(MIB)] * 200), keep_alive=True))
    await until(lambda: sizes)
    task.cancel()
    await asyncio.wait([task])
    count = len(sizes)
    await asyncio.sleep(0.2)
    assert 0 < len(sizes) <= count + 1


async def test_yaml_list_that_waits_for_a_worker_thread_does_not_delay_other_users(make_server, store):
    async with running(make_server(store)) as server:
        await Api(server).post(MAPS, {"metadata": {"name": "large"}, "data": {"a": "x" * 500_000}})

        def fetch(user, accept):
            return server.handler.answer(
                Request(method="GET", path=MAPS, user=user, headers={"accept": accept})
            )

        release = threading.Event()
        slow_work = asyncio.create_task(server.services.workers.run("joe", lambda: release.wait(60)))
        waiting = asyncio.create_task(fetch(User("joe", ADMIN.groups), "application/yaml"))
        try:
            await asyncio.sleep(0.1)
            async with asyncio.timeout(30):
                assert (await fetch(ADMIN, "application/json;as=Table;v=v1;g=meta.k8s.io")).code == 200
            assert not waiting.done()
        finally:
            release.set()
            await slow_work
        assert (await waiting).code == 200
