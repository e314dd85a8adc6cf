"""Tests that fast writes through one server do not make a slower server fall behind a real etcd."""

import asyncio
import json
from contextlib import aclosing
from functools import partial

import pytest

from edgekube.api.kinds.core_v1 import CONFIG_MAPS
from edgekube.apiserver.store.etcd.client import EtcdClient
from edgekube.lib.health_checks import keep_reporting
from tests.support.waiting import until

WRITES = 30
SECONDS_PER_WRITE = 0.4
"""The slow server needs twice its timeout to receive all writes."""


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.attack("user", "makes a slower server fall behind etcd")
async def test_slow_server_answers_after_fast_writes_through_another_one(etcd, start, tmp_path, monkeypatch):
    stream = EtcdClient.stream
    received = []

    async def slow_stream(*arguments, **options):
        async with aclosing(stream(*arguments, **options)) as responses:
            async for response in responses:
                for event in response.events:
                    if b"/flood-" in event.kv.key:
                        await asyncio.sleep(SECONDS_PER_WRITE)
                        received.append(event.kv.key)
                yield response

    monkeypatch.setattr("edgekube.server.ha.peer_service.CATCH_UP_SECONDS", 60)
    report_at_once = partial(keep_reporting, grace_seconds=0, interval_seconds=0.2)
    monkeypatch.setattr("edgekube.server.app.ha.replica.keep_reporting", report_at_once)
    await etcd.ready()
    fast = await start(store=etcd.url)
    token, _ = await fast.call("POST /edgekube/v1/servers/tokens", fast.admin, {"seconds": 600})
    (tmp_path / "token").write_text(json.loads(token))
    url = f"https://{fast.plane.options.advertise}:{fast.plane.options.port}"
    # The fast server has already opened its watch.
    monkeypatch.setattr(EtcdClient, "stream", slow_stream)
    slow = await start(store=etcd.url, server=url, token_file=tmp_path / "token")

    path = CONFIG_MAPS.path("default")

    async def write(number):
        body = {"metadata": {"name": f"flood-{number}"}, "data": {"a": "x" * 500_000}}
        _, event = await fast.call(f"POST {path}", fast.admin, body)
        assert event["responseStatus"]["code"] == 201

    lags = []
    for number in range(1, WRITES + 1):
        await write(number)
        lags.append(number - len(received))

    content, event = await slow.call(f"GET {path}/flood-{WRITES}", slow.admin)
    assert event["responseStatus"]["code"] == 200, content
    assert len(received) == WRITES
    assert max(lags) <= 5
    await slow.plane.api.caches.store.snapshot(tmp_path / "snapshot")
    assert not fast.plane.problems.has("WritesWaitForServer")

    # The slow server no longer catches up in time.
    monkeypatch.setattr("edgekube.server.ha.peer_service.CATCH_UP_SECONDS", 0.01)
    for number in range(WRITES + 1, WRITES + 9):
        await write(number)
    await until(lambda: fast.plane.problems.has("WritesWaitForServer"))
    messages = [each.message for each in fast.plane.problems.current]
    assert "Writes in the namespace default wait for server2." in messages
