"""Tests that the loops of the ingress controller are supervised, with a real API server and a fake proxy."""

import asyncio
from contextlib import nullcontext
from functools import partial
from unittest.mock import Mock

from edgekube.api.kinds.networking_v1 import INGRESSES
from edgekube.lib.aio import race
from edgekube.lib.supervisor import Component, supervise
from edgekube.server.ingress import main
from tests.support.ingress.fake_proxy import RejectingProxy
from tests.support.ingress.objects import ingress, rule, to
from tests.support.loops import breakable_loops
from tests.support.waiting import until


async def test_new_ingress_is_served_after_each_loop_has_failed(api_client, api_transport, monkeypatch):
    proxy = RejectingProxy()
    proxy.run = asyncio.Event().wait
    monkeypatch.setattr("edgekube.server.ingress.controller.DEBOUNCE_SECONDS", 0.001)
    monkeypatch.setattr(main, "HaProxy", Mock(return_value=proxy))
    monkeypatch.setattr(main, "HttpsTransport", Mock(return_value=nullcontext(api_transport)))
    options = main.IngressOptions(load_access=Mock(), addresses=("192.0.2.1",), proxy=Mock())

    async def check_ingress(name):
        await api_client.create(INGRESSES, ingress(rule(f"{name}.test", ("/", "Prefix", to())), name=name))
        await until(lambda: f"{name}.test" in proxy.hosts())

    async def check():
        await check_ingress("before")
        parents = ("main/controller", "main")
        paths = [each for each in supervisor.paths() if each not in parents]
        assert {"main/haproxy", "main/informers", "main/controller/ingress-status"} <= set(paths)
        await supervisor.cancel_and_crash(*paths)
        await check_ingress("children")
        assert supervisor.find("main").starts == 1
        # The controller passes its errors to the caller. A server restarts it, and `edgekube ingress` exits.
        await supervisor.cancel_and_crash(*parents)
        await check_ingress("parents")

    with breakable_loops() as supervisor:
        await race(supervise(Component("main", partial(main.serve, options))), check())
