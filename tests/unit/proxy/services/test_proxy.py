"""The proxy's loop over the memory adapter."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager

import msgspec
import pytest

from edgekube.api.resource import Key
from edgekube.api.types import core_v1, discovery_v1, meta_v1
from edgekube.network.base import Backend, Frontend, NetworkError, Transport
from edgekube.node_state.cluster_cache import ClusterCache
from edgekube.proxy.services import proxy_health
from edgekube.proxy.services.proxy import ServiceProxy
from edgekube.testing.network import MemoryServiceRules

WEB = Frontend("10.96.0.1", Transport.TCP, 80)


def service(name="web", address="10.96.0.1", version="1"):
    return core_v1.Service(
        metadata=meta_v1.ObjectMeta(namespace="a", name=name, resource_version=version),
        spec=core_v1.ServiceSpec(cluster_ip=address, ports=(core_v1.ServicePort(port=80),)),
    )


def endpoints(*addresses, name="web-1", of="web"):
    labels = {"kubernetes.io/service-name": of}
    return discovery_v1.EndpointSlice(
        metadata=meta_v1.ObjectMeta(namespace="a", name=name, labels=labels),
        address_type="IPv4",
        endpoints=tuple(discovery_v1.Endpoint(addresses=(address,)) for address in addresses),
        ports=(discovery_v1.EndpointPort(port=8080),),
    )


def synced():
    cache = ClusterCache()
    for copy in (cache.services, cache.endpoint_slices, cache.nodes, cache.pods):
        copy.synced.set()
    return cache


@asynccontextmanager
async def running(part):
    task = asyncio.create_task(part.run())
    try:
        await asyncio.sleep(0.01)
        yield
    finally:
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task


def addresses(rules, frontend=WEB):
    return [backend.address for backend in rules.rules[frontend].backends]


class Stuck(MemoryServiceRules):
    """Rules that cannot be written while `stuck`."""

    stuck = False

    async def replace(self, rules):
        if self.stuck:
            raise NetworkError("netlink: no buffer space")
        await super().replace(rules)

    async def change(self, put, drop):
        if self.stuck:
            raise NetworkError("netlink: no buffer space")
        await super().change(put, drop)


@pytest.mark.looptime
class TestServiceProxy:
    async def test_a_service_that_cannot_be_planned_stops_no_other(self):
        cache = synced()
        rules = MemoryServiceRules()
        odd = service("odd", "10.96.0.9")
        odd = msgspec.structs.replace(odd, spec=msgspec.structs.replace(odd.spec, ports=(None,)))
        plain = [service(f"s{number}", f"10.96.1.{number}") for number in range(20)]
        async with running(ServiceProxy(cache, rules, "here")):
            for each in (*plain[:10], odd, *plain[10:]):
                cache.services.set(each)
            await asyncio.sleep(1)
            assert {frontend.address for frontend in rules.rules} == {item.spec.cluster_ip for item in plain}

    async def test_a_pod_whose_host_ports_cannot_be_planned_stops_no_other(self):
        cache = synced()
        rules = MemoryServiceRules()
        for name, protocol in (("odd", ["TCP"]), ("plain", "TCP")):
            port = core_v1.ContainerPort(container_port=80, host_port=8080, protocol=protocol)
            container = core_v1.Container(name="main", ports=(port,))
            cache.pods.set(
                core_v1.Pod(
                    metadata=meta_v1.ObjectMeta(namespace="a", name=name, uid=name),
                    spec=core_v1.PodSpec(containers=(container,)),
                    status=core_v1.PodStatus(pod_ip="10.244.1.2"),
                )
            )
        cache.services.set(service())
        async with running(ServiceProxy(cache, rules, "here")):
            await asyncio.sleep(1)
            assert {frontend.port for frontend in rules.rules} == {80, 8080}

    async def test_waits_until_it_knows_everything(self):
        cache = ClusterCache()
        rules = MemoryServiceRules()
        async with running(ServiceProxy(cache, rules, "here")):
            cache.services.replace([service()])
            await asyncio.sleep(5)
            assert rules.transactions == 0
            cache.endpoint_slices.replace([endpoints("10.244.1.2")])
            await asyncio.sleep(5)
            # Its pods' hostPorts would be swept away.
            assert rules.transactions == 0
            cache.pods.replace(())
            await asyncio.sleep(1)
            assert addresses(rules) == ["10.244.1.2"]
            assert rules.transactions == 1

    async def test_follows_changes(self):
        cache = synced()
        rules = MemoryServiceRules()
        async with running(ServiceProxy(cache, rules, "here")):
            assert rules.rules == {}
            cache.services.set(service())
            await asyncio.sleep(1)
            assert rules.connect(WEB) is None
            cache.endpoint_slices.set(endpoints("10.244.1.2", "10.244.1.3"))
            cache.endpoint_slices.set(endpoints("10.244.1.4", name="web-2"))
            await asyncio.sleep(1)
            chosen = Counter(rules.connect(WEB) for _ in range(30))
            assert chosen == {Backend(f"10.244.1.{number}", 8080): 10 for number in (2, 3, 4)}
            cache.endpoint_slices.delete(Key("a", "web-1"))
            await asyncio.sleep(1)
            assert addresses(rules) == ["10.244.1.4"]
            cache.services.delete(Key("a", "web"))
            await asyncio.sleep(1)
            assert rules.rules == {}

    async def test_follows_the_node_to_another_zone(self):
        def node(zone: str) -> core_v1.Node:
            labels = {"topology.kubernetes.io/zone": zone}
            return core_v1.Node(metadata=meta_v1.ObjectMeta(name="here", labels=labels))

        cache = synced()
        rules = MemoryServiceRules()
        given = [
            discovery_v1.Endpoint(
                addresses=(f"10.244.{number}.2",),
                hints=discovery_v1.EndpointHints(for_zones=(discovery_v1.ForZone(name=zone),)),
            )
            for number, zone in enumerate("yz")
        ]
        cache.services.set(service())
        cache.endpoint_slices.set(msgspec.structs.replace(endpoints(), endpoints=tuple(given)))
        async with running(ServiceProxy(cache, rules, "here")):
            await asyncio.sleep(1)
            assert addresses(rules) == ["10.244.0.2", "10.244.1.2"]
            for zone, expected in (
                ("z", ["10.244.1.2"]),
                ("y", ["10.244.0.2"]),
                ("x", ["10.244.0.2", "10.244.1.2"]),
            ):
                cache.nodes.set(node(zone))
                await asyncio.sleep(1)
                assert addresses(rules) == expected

    async def test_many_changes_become_few_steps(self):
        cache = synced()
        rules = MemoryServiceRules()
        async with running(ServiceProxy(cache, rules, "here")):
            cache.services.set(service())
            await asyncio.sleep(1)
            before = rules.transactions
            for number in range(500):
                cache.endpoint_slices.set(endpoints(f"10.244.1.{number % 250 + 1}"))
                await asyncio.sleep(0.002)
            await asyncio.sleep(1)
            assert addresses(rules) == ["10.244.1.250"]
            assert 5 <= rules.transactions - before <= 12

    async def test_what_did_not_change_is_not_written(self):
        cache = synced()
        rules = MemoryServiceRules()
        async with running(ServiceProxy(cache, rules, "here")):
            cache.services.set(service())
            await asyncio.sleep(1)
            before = rules.transactions
            cache.services.set(service(version="2"))
            await asyncio.sleep(1)
            assert rules.transactions == before

    async def test_tells_when_the_rules_are_late(self, monkeypatch):
        monkeypatch.setattr(proxy_health, "STALE_SECONDS", 0.0)
        cache = synced()
        rules = Stuck()
        cache.nodes.set(core_v1.Node(metadata=meta_v1.ObjectMeta(name="here")))
        proxy = ServiceProxy(cache, rules, "here")
        async with running(proxy):
            await asyncio.sleep(1)
            assert proxy.own.page("/healthz")[0] == 200
            rules.stuck = True
            cache.services.set(service())
            await asyncio.sleep(1)
            assert proxy.own.page("/healthz")[0] == 503
            rules.stuck = False
            await asyncio.sleep(60)
            assert proxy.own.page("/healthz")[0] == 200

    async def test_restores_what_somebody_flushed(self):
        cache = synced()
        rules = MemoryServiceRules()
        async with running(ServiceProxy(cache, rules, "here")):
            cache.services.set(service())
            cache.endpoint_slices.set(endpoints("10.244.1.2"))
            await asyncio.sleep(1)
            rules.flush()
            await asyncio.sleep(31)
            assert addresses(rules) == ["10.244.1.2"]
            # A change that meets the flush does not wait for the look.
            rules.flush()
            cache.endpoint_slices.set(endpoints("10.244.1.3"))
            await asyncio.sleep(1)
            assert addresses(rules) == ["10.244.1.3"]

    async def test_tries_again_when_the_kernel_refuses(self):
        class Refusing(MemoryServiceRules):
            failures = 2

            async def replace(self, wish):
                if self.failures:
                    self.failures -= 1
                    raise NetworkError("no")
                await super().replace(wish)

        cache = synced()
        rules = Refusing()
        cache.services.set(service())
        async with running(ServiceProxy(cache, rules, "here")):
            await asyncio.sleep(5)
            assert list(rules.rules) == [WEB]

    async def test_loses_no_change_when_it_cannot_look(self):
        class Blind(MemoryServiceRules):
            failures = 2

            async def intact(self):
                if self.failures:
                    self.failures -= 1
                    raise NetworkError("no answer")
                return await super().intact()

        cache = synced()
        rules = Blind()
        cache.services.set(service())
        async with running(ServiceProxy(cache, rules, "here")):
            await asyncio.sleep(60.001)
            cache.endpoint_slices.set(endpoints("10.244.1.2"))
            await asyncio.sleep(5)
            assert rules.failures == 0
            assert addresses(rules) == ["10.244.1.2"]

    async def test_the_dns_address_leads_to_the_nodes_own_server_whatever_its_service_says(self):
        cache = synced()
        rules = MemoryServiceRules()
        cache.services.set(service("dns", "10.96.0.10"))
        cache.services.set(service())
        async with running(ServiceProxy(cache, rules, "here", own_addresses=["10.96.0.10"])):
            dns = [(at.port, *rule.backends[0][:2]) for at, rule in rules.rules.items() if at != WEB]
            assert dns == [(53, "10.96.0.10", 253)] * 2
