"""Tests of the checks on the requests of nodes."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.api.errors import Forbidden
from edgekube.api.kinds.core_v1 import NODES
from edgekube.protocol.wire import Envelope, Request
from edgekube.server.hub.background_tasks import BackgroundTasks
from edgekube.server.hub.requests.authority import AuthorityHandler
from edgekube.server.hub.requests.certificates import CertificateHandler
from edgekube.server.hub.requests.router import NodeRequestRouter, NodeRequestServer
from tests.support.fixed_objects import FixedObjects, named


@pytest.mark.parametrize(
    ("node", "ids", "served"),
    [("pi", [1, 2], 2), ("pi", [1, 1], 1), ("pi", range(70), 64), ("removed", [1], 0)],
)
async def test_hub_serves_a_limited_number_of_distinct_requests_of_an_existing_node(node, ids, served):
    handler = AsyncMock(return_value=b"")
    informers = FixedObjects((NODES, named("pi"))).informers()
    async with asyncio.TaskGroup() as group:
        server = NodeRequestServer(
            NodeRequestRouter({"token": handler}), informers, messenger=Mock(), tasks=Mock(group=group)
        )
        for number in ids:
            server.request_received(node, Envelope(1, "epoch", number, 0, b""), Request(number, "token", b""))
    assert handler.await_count == served


async def test_removed_node_gets_no_certificate():
    handler = CertificateHandler(
        AsyncMock(return_value=b"signed"), FixedObjects((NODES, named("pi"))).informers()
    )
    assert await handler.handle("pi", b"") == b"signed"
    with pytest.raises(Forbidden, match="does not exist"):
        await handler.handle("removed", b"")


@pytest.mark.parametrize(("reported", "expected"), [(b"new", ["patch nodes/pi"]), (b"old", [])])
async def test_node_counts_as_switched_only_if_it_reports_the_new_ca(reported, expected):
    cluster = FixedObjects((NODES, named("pi")))
    await AuthorityHandler("new", cluster.informers(), clients={"pi": cluster.client}.get).handle(
        "pi", reported
    )
    assert cluster.written == expected


@pytest.mark.looptime
async def test_request_waits_until_the_hub_is_ready_and_can_be_repeated_after_its_reply(monkeypatch):
    monkeypatch.setattr("edgekube.server.hub.requests.router.MAX_REQUESTS_PER_NODE", 1)
    handler = AsyncMock(return_value=b"")
    informers = FixedObjects((NODES, named("pi"))).informers()
    informers.of(NODES).synced.clear()
    tasks = BackgroundTasks()
    server = NodeRequestServer(
        NodeRequestRouter({"token": handler}), informers, messenger=Mock(), tasks=tasks
    )

    async def served_after_request():
        server.request_received("pi", Envelope(1, "epoch", 1, 0, b""), Request(1, "token", b""))
        await asyncio.sleep(1)
        return handler.await_count

    assert await served_after_request() == 0
    async with tasks.open():
        assert await served_after_request() == 0
        informers.of(NODES).synced.set()
        assert await served_after_request() == 1
        assert await served_after_request() == 2
