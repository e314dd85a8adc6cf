"""Tests that the endpoints of a large or fast-changing Service go only to the nodes that use it.

The tests run the hub, the node link, the Service proxy and the DNS server together.
"""

import asyncio
from contextlib import asynccontextmanager, suppress

import dnslib
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.agent.network.dns.server import DnsServer
from edgekube.agent.network.services import usage as service_usage
from edgekube.agent.network.services.proxy import ServiceProxy
from edgekube.api.helpers.endpoint_slices import SERVICE_NAME_LABEL, service_key
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.discovery_v1 import ENDPOINT_SLICES
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, discovery_v1, meta_v1
from edgekube.client.control.object_cache import ObjectCache
from edgekube.host.network.base import Frontend, Transport
from edgekube.server.hub.downlink.endpoint_distribution import (
    SAMPLE_ENDPOINTS,
    SETTLE_SECONDS,
    SHARED_CHANGES,
    EndpointDistribution,
)
from edgekube.server.hub.object_refs import SLICES
from edgekube.testing.network import MemoryServiceRules
from tests.support.hub.topics import TOPICS
from tests.support.network.dns_server import PORT, loopback
from tests.support.tasks import running
from tests.support.waiting import until

WEB = Key("default", "web")
MANY = range(1, 41)


def slice_of(numbers, *, name="web-1", service="web"):
    """Build an EndpointSlice with one endpoint per number. Endpoint 40 is on node n1."""
    return discovery_v1.EndpointSlice(
        metadata=meta_v1.ObjectMeta(namespace="default", name=name, labels={SERVICE_NAME_LABEL: service}),
        address_type="IPv4",
        ports=(discovery_v1.EndpointPort(port=8080),),
        endpoints=tuple(
            discovery_v1.Endpoint(addresses=(f"10.244.0.{n}",), node_name="n1" if n == 40 else f"far{n % 30}")
            for n in numbers
        ),
    )


async def create_service(cluster, numbers, **spec):
    meta = meta_v1.ObjectMeta(name="web", namespace="default")
    spec = core_v1.ServiceSpec(ports=(core_v1.ServicePort(port=80),), **spec)
    service = await cluster.client.create(core.SERVICES, core_v1.Service(metadata=meta, spec=spec))
    await cluster.client.create(ENDPOINT_SLICES, slice_of(numbers))
    return Frontend(service.spec.cluster_ip, Transport.TCP, 80)


@asynccontextmanager
async def running_node(cluster, name="n1"):
    async with cluster.node_running(name) as link:
        link.rules = MemoryServiceRules()
        link.dns = loopback()
        usage = service_usage.ServiceUsage(
            link.cache, link.service_usage, node_name=name, file=cluster.tmp_path / f"{name}.json"
        )
        proxy = ServiceProxy(link.cache, link.rules, name, usage=usage, batch_seconds=0)
        async with running(
            proxy.run(), DnsServer(link.cache, addresses=[link.dns], port=PORT, usage=usage).run()
        ):
            await until(lambda: link.rules.transactions)
            yield link


def backends(link, frontend):
    return {int(each.address.rpartition(".")[2]) for each in link.rules.rules[frontend].backends}


def numbers_in(slices):
    return {int(e.addresses[0].rpartition(".")[2]) for each in slices for e in each.endpoints}


async def test_endpoint_changes_go_only_to_nodes_that_use_the_service(cluster):
    web = await create_service(cluster, MANY)
    async with cluster.hub_running(), running_node(cluster) as idle, running_node(cluster, "n2") as user:
        with pytest.raises(TimeoutError):
            user.rules.connect(web)
        await until(lambda: backends(user, web) == set(MANY) and len(idle.cache.nodes) == 2)
        cluster.messages.clear()
        await cluster.client.update(ENDPOINT_SLICES, slice_of(MANY[1:]))
        await until(lambda: backends(user, web) == set(MANY[1:]))
        assert cluster.objects(TOPICS.to_node("n2")) == [[f"{SLICES}/default/web-1@far1"]]
        assert cluster.objects(TOPICS.to_node("n1")) == cluster.objects(TOPICS.broadcast) == []


@pytest.mark.parametrize("numbers", [range(1, 3), MANY], ids=["small", "large"])
async def test_endpoint_slice_with_the_headless_label_receives_no_connections(cluster, numbers):
    web = await create_service(cluster, numbers)
    await cluster.client.create(ENDPOINT_SLICES, slice_of([99], name="web-2"))

    async def set_label(value):
        patch = {"metadata": {"labels": {"service.kubernetes.io/headless": value}}}
        await cluster.client.patch(ENDPOINT_SLICES, Key("default", "web-1"), patch)

    async with cluster.hub_running(), running_node(cluster) as node:
        with suppress(TimeoutError):
            node.rules.connect(web)
        await until(lambda: backends(node, web) == {*numbers, 99})
        await set_label("")
        await until(lambda: backends(node, web) == {99})
        await set_label(None)
        await until(lambda: backends(node, web) == {*numbers, 99})


async def test_endpoints_of_a_small_service_that_changes_too_often_go_only_to_nodes_that_use_it(cluster):
    web = await create_service(cluster, [1])
    async with cluster.hub_running(), running_node(cluster) as user, running_node(cluster, "n2") as idle:
        await until(lambda: len(user.cache.nodes) == 2)
        cluster.messages.clear()
        for number in range(2, SHARED_CHANGES + 5):
            await cluster.client.update(ENDPOINT_SLICES, slice_of([number]))
            await until(lambda number=number: user.rules.connect(web).address == f"10.244.0.{number}")
        assert len(cluster.objects(TOPICS.broadcast)) == SHARED_CHANGES
        # The idle node's sample is outdated, and the address may now belong to another pod.
        await until(lambda: not backends(idle, web))


@pytest.mark.parametrize("cluster_ip", ["", "None"])
async def test_dns_lookup_of_a_service_with_many_endpoints_waits_until_the_node_has_received_them(
    cluster, monkeypatch, cluster_ip
):
    monkeypatch.setattr(service_usage, "WAIT_SECONDS", 20)
    web = await create_service(cluster, MANY, cluster_ip=cluster_ip)
    async with cluster.hub_running(), running_node(cluster) as link:
        question = dnslib.DNSRecord.question("web.default.svc.cluster.local")
        answer = await asyncio.to_thread(question.send, link.dns, PORT, tcp=bool(cluster_ip), timeout=20)
        assert len(dnslib.DNSRecord.parse(answer).rr if cluster_ip else backends(link, web)) == len(MANY)


@pytest.mark.parametrize("was_used", [True, False])
async def test_service_has_backends_after_a_node_restarts_while_the_server_is_down(
    cluster, monkeypatch, was_used
):
    monkeypatch.setattr(service_usage, "WAIT_SECONDS", 0.01)
    web = await create_service(cluster, MANY)
    async with cluster.hub_running(), running_node(cluster) as link:
        if was_used:
            with suppress(TimeoutError):
                link.rules.connect(web)
            await until(lambda: backends(link, web) == set(MANY))
        await until(lambda: cluster.settled("n1"))
    async with running_node(cluster) as link:
        with suppress(*() if was_used else (TimeoutError,)):
            link.rules.connect(web)
        await until(
            lambda: backends(link, web) == (set(MANY) if was_used else {*MANY[:SAMPLE_ENDPOINTS], 40})
        )


async def test_server_stops_sending_a_node_the_endpoints_of_a_service_that_the_node_no_longer_uses(
    cluster, monkeypatch
):
    monkeypatch.setattr(service_usage, "WATCH_SECONDS", 0.01)
    monkeypatch.setattr(service_usage, "FORGET_SECONDS", 0.02)
    web = await create_service(cluster, MANY)
    async with cluster.hub_running():
        async with cluster.node_running() as link:
            # This acts like an agent of the previous version, which does not report the Services it uses.
            await until(lambda: numbers_in(link.cache.endpoint_slices) >= set(MANY) and cluster.settled("n1"))
        async with running_node(cluster) as link:
            await until(lambda: not backends(link, web) and link.rules.rules[web].watched)


async def test_node_requests_no_remote_endpoints_for_a_service_with_local_traffic_policy(cluster):
    web = await create_service(cluster, MANY, internal_traffic_policy="Local")
    async with cluster.hub_running(), running_node(cluster) as link:
        assert link.rules.connect(web).address == "10.244.0.40"
        assert not link.rules.rules[web].watched


CHANGE = st.tuples(
    st.sampled_from("ab"), st.sampled_from(["web", "db"]), st.sampled_from([None, (), (1,), (2, 40), MANY])
)


@given(st.lists(st.lists(CHANGE, max_size=3), max_size=30))
def test_nodes_that_use_a_service_get_all_its_endpoints_and_other_nodes_get_only_local_endpoints(rounds):
    slices = ObjectCache()
    distribution = EndpointDistribution(slices, lambda _node, _seconds: None)
    distribution.set_used("user", [WEB])

    def of_web(found):
        return numbers_in(each for each in found if service_key(each) == WEB)

    def sent_to(node):
        parts = [
            distribution.parts.get(Key(*ref[1:]))
            for ref in distribution.node_objects(node)
            if ref.path == SLICES
        ]
        return of_web([*distribution.shared, *parts])

    for number, changes in enumerate([*rounds, [("a", "", None), ("b", "", None)]]):
        for name, service, numbers in changes:
            if numbers is None:
                slices.delete(Key("default", name))
            else:
                slices.set(slice_of(numbers, name=name, service=service))
        distribution.update(number * SETTLE_SECONDS)
        assert sent_to("user") == of_web(slices)
        assert sent_to("n1") == of_web(slices) & ({40} if distribution.samples.get(WEB) else set(MANY))
    assert not [*distribution.parts, *distribution.shared, *distribution.samples, *distribution.subscriptions]
