"""Tests that one broken Ingress does not affect the others, with a real API server and a fake proxy."""

import asyncio
from functools import partial
from unittest.mock import AsyncMock

import pytest

from edgekube.api.errors import NotFound
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import networking_v1 as networking
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.apiserver.dialer.allowed_address import resolve_allowed
from edgekube.server.ingress import plan as ingress_plan
from edgekube.server.ingress.backend_health import Counters, Server
from edgekube.server.ingress.controller import ensure_class, remove_class
from edgekube.server.ingress.external_names import ExternalNames
from edgekube.server.ingress.rejected import RefusedIngresses
from tests.support import waiting
from tests.support.faults import fail_for_bad_object
from tests.support.ingress.fake_proxy import RejectingProxy, proxy, until
from tests.support.ingress.objects import ingress, ingress_inputs, rule, to

__all__ = ["proxy"]


async def test_ingress_that_haproxy_rejects_repeatedly_is_identified_with_fewer_checks_after_the_first_time():
    proxy = RejectingProxy()
    names = [f"i{number}" for number in range(64)]
    refusals = RefusedIngresses(proxy.check)
    for attempt in range(4):
        paths = {name: f"/refused{attempt}" if name == "i9" else "/" for name in names}
        ingresses = [
            ingress(rule(f"{name}.b", (path, "Prefix", to())), name=name) for name, path in paths.items()
        ]
        before = proxy.checks
        table = await refusals.table(ingress_inputs(*ingresses))
        assert len(table.virtual_hosts) == 63
        assert proxy.checks - before <= (14 if not attempt else 2)


@pytest.mark.attack("user", "reaches pods of other namespaces through an Ingress")
async def test_ingress_external_name_cannot_resolve_to_pod_or_service_address(api_client):
    spec = core_v1.NodeSpec(pod_cidrs=("10.244.1.0/24",))
    await api_client.create(core.NODES, core_v1.Node(metadata=meta_v1.ObjectMeta(name="one"), spec=spec))
    service = core_v1.Service(spec=core_v1.ServiceSpec(cluster_ips=("10.96.0.7",)))
    names = ("10.244.1.5", "::ffff:10.244.1.5", "10.96.0.7", "192.0.2.9")
    found = await ExternalNames(api_client, resolve_allowed).look_up(names, [service])
    assert found == {"192.0.2.9": "192.0.2.9"}


@pytest.mark.attack("user", "reaches pods of other namespaces through an Ingress")
async def test_ingress_external_name_lookup_rejects_any_cluster_cidr_address_and_survives_timeouts(
    api_client,
):
    async def resolve(name, _port):
        if name == "silent":
            raise TimeoutError
        return name

    names = ExternalNames(api_client, resolve, cluster_cidrs=["10.244.0.0/14"])
    for _ in range(2):
        found = await names.look_up(("silent", "10.245.7.2", "192.0.2.9"), [])
    assert found == {"192.0.2.9": "192.0.2.9"}


@pytest.mark.attack("user", "blocks a component that all users share")
async def test_ingress_that_causes_an_exception_does_not_block_others(api_client, proxy, monkeypatch):
    fail_for_bad_object(monkeypatch, ingress_plan._TableBuilder, "add_ingress")
    for name in ("bad", "good"):
        new_ingress = ingress(rule(f"{name}.example.com", ("/", "Prefix", to())), name=name)
        await api_client.create(networking.INGRESSES, new_ingress)

    async def is_reported():
        events = (await api_client.list(core.EVENTS)).items
        return ("bad", "ProcessingFailed") in {(each.involved_object.name, each.reason) for each in events}

    await waiting.until(lambda: proxy.hosts() == {"good.example.com"})
    await waiting.until(is_reported)


async def has_address(client, name="b"):
    status = (await client.get(networking.INGRESSES, Key("default", name))).status
    return bool(status.load_balancer and status.load_balancer.ingress)


async def test_status_that_another_controller_keeps_overwriting_is_repaired_only_once(api_client, proxy):
    await api_client.create(networking.INGRESSES, ingress(rule("b.c", ("/", "Prefix", to())), name="b"))
    for _ in range(2):
        await until(partial(has_address, api_client))
        cleared = {"status": {"loadBalancer": None}}
        await api_client.patch(networking.INGRESSES, Key("default", "b"), cleared, subresource="status")

    async def has_warning():
        return "StatusConflict" in {event.reason for event in (await api_client.list(core.EVENTS)).items}

    await until(has_warning)
    assert not await has_address(api_client)


async def test_disabled_ingress_removes_its_address_and_its_class(api_client):
    await ensure_class(api_client)
    await api_client.create(networking.INGRESSES, ingress(rule("b.c", ("/", "Prefix", to())), name="b"))
    status = {"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}}
    await api_client.patch(networking.INGRESSES, Key("default", "b"), status, subresource="status")
    assert await has_address(api_client)
    await remove_class(api_client, "192.0.2.1")
    assert not await has_address(api_client)
    with pytest.raises(NotFound):
        await api_client.get(networking.INGRESS_CLASSES, Key("", "edgekube"))


@pytest.mark.looptime
async def test_failing_backend_is_in_the_status_until_a_request_succeeds(api_client, proxy, monkeypatch):
    monkeypatch.setattr("edgekube.server.ingress.backend_health._failure", AsyncMock(return_value="is down"))
    await api_client.create(networking.INGRESSES, ingress(rule("b.c", ("/", "Prefix", to())), name="b"))
    await until(proxy.hosts)
    (backend,) = proxy.served.backends
    for succeeded, expected in ((0, ["BackendFailing"]), (1, [])):
        proxy.counters = AsyncMock(return_value={Server(backend, "192.0.2.9:80"): Counters(succeeded, 1)})
        await asyncio.sleep(11)
        status = (await api_client.get(networking.INGRESSES, Key("default", "b"))).status
        assert [port.error for port in status.load_balancer.ingress[0].ports] == expected
