"""Runs the Ingress controller with a fake proxy."""

import asyncio
import time
from functools import partial

import pytest

from edgekube.api.errors import Forbidden
from edgekube.client.control.informer import Informers
from edgekube.client.typed import Client
from edgekube.server.ingress.controller import IngressController
from tests.support import waiting


class RejectingProxy:
    """A fake proxy that rejects tables with a certain path, as HAProxy may for unforeseen reasons."""

    def __init__(self):
        self.served = None
        self.checks = 0

    async def check(self, table):
        self.checks += 1
        bad = any("refused" in route.path for site in table.virtual_hosts for route in site.routes)
        return "[ALERT] line 7: no such word" if bad else ""

    async def serve(self, table):
        assert not await self.check(table)
        self.served = table

    async def counters(self):
        return {}

    def hosts(self):
        return {site.host for site in self.served.virtual_hosts} if self.served else set()


class StatusForbiddingTransport:
    """A transport that forbids status updates of one Ingress, as an admission webhook might."""

    def __init__(self, transport, name):
        self.transport = transport
        self.name = name

    async def do(self, call):
        if (call.name, call.subresource) == (self.name, "status"):
            raise Forbidden("no")
        return await self.transport.do(call)

    def watch(self, call):
        return self.transport.watch(call)


@pytest.fixture
async def proxy(api_transport, monkeypatch):
    monkeypatch.setattr("edgekube.server.ingress.controller.DEBOUNCE_SECONDS", 0.02)
    client = Client(StatusForbiddingTransport(api_transport, "a"))
    proxy = RejectingProxy()
    informers = Informers(client)
    controller = IngressController(
        client, informers, proxy, addresses=lambda: ("192.0.2.1",), clock=time.time
    )
    async with asyncio.timeout(30):
        tasks = [asyncio.create_task(part.run()) for part in (controller, informers)]
        yield proxy
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


until = partial(waiting.until, seconds=None, interval=0.01)
