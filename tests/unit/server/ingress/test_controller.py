"""Tests that one broken Ingress does not affect the others, with a real API server and a fake proxy."""

import asyncio
import time
from functools import partial

import pytest

from edgekube.api.errors import Forbidden, NotFound
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import networking_v1 as networking
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.apiserver.dialer.allowed_address import resolve_allowed
from edgekube.client.control.informer import Informers
from edgekube.client.typed import Client
from edgekube.server.ingress import plan as ingress_plan
from edgekube.server.ingress.controller import IngressController, ensure_class, remove_class
from edgekube.server.ingress.external_names import ExternalNames
from edgekube.server.ingress.rejected import RefusedIngresses
from tests.support import waiting
from tests.support.faults import fail_for_bad_object
from tests.support.ingress.certificates import GOOD, with_pass_phrase
from tests.support.ingress.objects import encoded, ingress, ingress_inputs, rule, to

INGRESS_NAMES = ("a", "b", "c", "d", "e")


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


@pytest.mark.attack("user", "blocks a component that all users share")
async def test_rejected_ingress_and_encrypted_tls_key_do_not_affect_other_ingresses(api_client, proxy):
    data = {"tls.crt": encoded(GOOD[0].decode()), "tls.key": encoded(with_pass_phrase(GOOD[1]).decode())}
    meta = meta_v1.ObjectMeta(name="locked", namespace="default")
    await api_client.create(core.SECRETS, core_v1.Secret(metadata=meta, type="kubernetes.io/tls", data=data))
    for name in INGRESS_NAMES:
        path = "/refused" if name == "b" else "/"
        tls = ({"hosts": ["c.example.com"], "secretName": "locked"},) if name == "c" else ()
        new_ingress = ingress(rule(f"{name}.example.com", (path, "Prefix", to())), name=name, tls=tls)
        await api_client.create(networking.INGRESSES, new_ingress)

    async def others_are_served():
        return proxy.hosts() == {f"{name}.example.com" for name in INGRESS_NAMES if name != "b"}

    async def events_are_emitted():
        events = (await api_client.list(core.EVENTS)).items
        return {(event.involved_object.name, event.reason) for event in events} >= {
            ("b", "Refused"),
            ("c", "BadCertificate"),
        }

    async def statuses_are_written():
        found = (await api_client.list(networking.INGRESSES)).items
        return {item.metadata.name for item in found if item.status.load_balancer.ingress} == set(
            INGRESS_NAMES
        ) - {"a"}

    await until(others_are_served)
    await until(events_are_emitted)
    await until(statuses_are_written)
    assert not proxy.served.certificates

    # A rejected Ingress is not checked again on every change, and is served once it is fixed.
    before = proxy.checks
    await api_client.delete(networking.INGRESSES, Key("default", "e"))
    await until(lambda: _is(proxy.hosts, {"a.example.com", "c.example.com", "d.example.com"}))
    assert proxy.checks - before <= 2
    fixed = {"spec": {"rules": [{"host": "b.example.com"}]}}
    await api_client.patch(networking.INGRESSES, Key("default", "b"), fixed)
    await until(lambda: _is(proxy.hosts, {f"{name}.example.com" for name in "abcd"}))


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


async def _is(value, expected):
    return value() == expected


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
