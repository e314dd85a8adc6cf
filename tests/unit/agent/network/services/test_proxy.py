"""Tests for the Service proxy's loop, with in-memory rules."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager

import msgspec
import pytest

from edgekube.agent.network.services import proxy_health
from edgekube.agent.network.services.machine_sockets import MachineSockets
from edgekube.agent.network.services.proxy import ServiceProxy
from edgekube.agent.network.services.reserved_ports import PortGuard
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, discovery_v1, meta_v1
from edgekube.host.network.base import Backend, Frontend, NetworkError, Transport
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


def synced_cache():
    cache = ClusterCache()
    for copy in (cache.services, cache.endpoint_slices, cache.nodes, cache.pods):
        copy.synced.set()
    return cache


@asynccontextmanager
async def running(proxy):
    task = asyncio.create_task(proxy.run())
    try:
        await asyncio.sleep(0.01)
        yield
    finally:
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task


def addresses(rules, frontend=WEB):
    return [backend.address for backend in rules.rules[frontend].backends]


class StuckRules(MemoryServiceRules):
    """Service rules that cannot be written while `stuck` is set."""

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
    async def test_malformed_service_does_not_block_rules_of_other_services(self):
        cache = synced_cache()
        rules = MemoryServiceRules()
        malformed = service("odd", "10.96.0.9")
        malformed = msgspec.structs.replace(
            malformed, spec=msgspec.structs.replace(malformed.spec, ports=(None,))
        )
        plain = [service(f"s{number}", f"10.96.1.{number}") for number in range(20)]
        async with running(ServiceProxy(cache, rules, "here")):
            for each in (*plain[:10], malformed, *plain[10:]):
                cache.services.set(each)
            await asyncio.sleep(1)
            assert {frontend.address for frontend in rules.rules} == {item.spec.cluster_ip for item in plain}

    async def test_pod_with_a_malformed_host_port_does_not_block_the_forwarding_rules_of_other_pods(self):
        cache = synced_cache()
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

    async def test_service_proxy_writes_no_rules_until_caches_are_synced(self):
        cache = ClusterCache()
        rules = MemoryServiceRules()
        async with running(ServiceProxy(cache, rules, "here")):
            cache.services.replace([service()])
            await asyncio.sleep(5)
            assert rules.transactions == 0
            cache.endpoint_slices.replace([endpoints("10.244.1.2")])
            await asyncio.sleep(5)
            # Writing rules before the pods are known would remove their hostPorts.
            assert rules.transactions == 0
            cache.pods.replace(())
            await asyncio.sleep(1)
            assert addresses(rules) == ["10.244.1.2"]
            assert rules.transactions == 1

    async def test_service_proxy_follows_service_and_endpoint_changes(self):
        cache = synced_cache()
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

    async def test_service_proxy_updates_backends_when_node_zone_changes(self):
        def node(zone: str) -> core_v1.Node:
            labels = {"topology.kubernetes.io/zone": zone}
            return core_v1.Node(metadata=meta_v1.ObjectMeta(name="here", labels=labels))

        cache = synced_cache()
        rules = MemoryServiceRules()
        hinted_endpoints = [
            discovery_v1.Endpoint(
                addresses=(f"10.244.{number}.2",),
                hints=discovery_v1.EndpointHints(for_zones=(discovery_v1.ForZone(name=zone),)),
            )
            for number, zone in enumerate("yz")
        ]
        cache.services.set(service())
        cache.endpoint_slices.set(msgspec.structs.replace(endpoints(), endpoints=tuple(hinted_endpoints)))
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

    async def test_service_proxy_batches_many_changes_into_few_transactions(self):
        cache = synced_cache()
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

    async def test_service_proxy_does_not_rewrite_unchanged_rules(self):
        cache = synced_cache()
        rules = MemoryServiceRules()
        async with running(ServiceProxy(cache, rules, "here")):
            cache.services.set(service())
            await asyncio.sleep(1)
            before = rules.transactions
            cache.services.set(service(version="2"))
            await asyncio.sleep(1)
            assert rules.transactions == before

    async def test_proxy_healthz_fails_while_rules_cannot_be_written(self, monkeypatch):
        monkeypatch.setattr(proxy_health, "STALE_SECONDS", 0.0)
        cache = synced_cache()
        rules = StuckRules()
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

    async def test_service_proxy_restores_flushed_rules(self):
        cache = synced_cache()
        rules = MemoryServiceRules()
        async with running(ServiceProxy(cache, rules, "here")):
            cache.services.set(service())
            cache.endpoint_slices.set(endpoints("10.244.1.2"))
            await asyncio.sleep(1)
            rules.flush()
            await asyncio.sleep(31)
            assert addresses(rules) == ["10.244.1.2"]
            # A change after a flush restores the rules at once, without waiting for the periodic check.
            rules.flush()
            cache.endpoint_slices.set(endpoints("10.244.1.3"))
            await asyncio.sleep(1)
            assert addresses(rules) == ["10.244.1.3"]

    async def test_service_proxy_retries_when_kernel_rejects_rules(self):
        class RejectingRules(MemoryServiceRules):
            failures = 2

            async def replace(self, desired):
                if self.failures:
                    self.failures -= 1
                    raise NetworkError("no")
                await super().replace(desired)

        cache = synced_cache()
        rules = RejectingRules()
        cache.services.set(service())
        async with running(ServiceProxy(cache, rules, "here")):
            await asyncio.sleep(5)
            assert list(rules.rules) == [WEB]

    async def test_service_proxy_still_applies_endpoint_changes_when_verifying_its_rules_fails(self):
        class UncheckableRules(MemoryServiceRules):
            failures = 2

            async def intact(self):
                if self.failures:
                    self.failures -= 1
                    raise NetworkError("no answer")
                return await super().intact()

        cache = synced_cache()
        rules = UncheckableRules()
        cache.services.set(service())
        async with running(ServiceProxy(cache, rules, "here")):
            await asyncio.sleep(60.001)
            cache.endpoint_slices.set(endpoints("10.244.1.2"))
            await asyncio.sleep(5)
            assert rules.failures == 0
            assert addresses(rules) == ["10.244.1.2"]

    async def test_cluster_dns_address_always_forwards_to_node_local_dns_server(self):
        cache = synced_cache()
        rules = MemoryServiceRules()
        cache.services.set(service("dns", "10.96.0.10"))
        cache.services.set(service())
        async with running(ServiceProxy(cache, rules, "here", own_addresses=["10.96.0.10"])):
            dns = [(at.port, *rule.backends[0][:2]) for at, rule in rules.rules.items() if at != WEB]
            assert dns == [(53, "10.96.0.10", 253)] * 2


async def test_port_conflicts_omit_a_service_whose_pod_is_on_the_host_network(tmp_path):
    cache = synced_cache()
    meta = meta_v1.ObjectMeta(namespace="a", name="web", labels={"app": "web"})
    ports = (core_v1.ServicePort(port=80, node_port=30080),)
    spec = core_v1.ServiceSpec(type="NodePort", cluster_ip=WEB.address, selector=meta.labels, ports=ports)
    cache.services.set(core_v1.Service(metadata=meta, spec=spec))
    (tmp_path / "ports").write_text("30080/TCP")
    guard = PortGuard("here", sockets=MachineSockets(tmp_path / "used", server_ports=tmp_path / "ports"))
    proxy = ServiceProxy(cache, MemoryServiceRules(), "here", guard=guard)
    async with running(proxy):
        await proxy.programmed.wait()
        (problem,) = proxy.port_conflicts()
        assert "30080/TCP is not forwarded to a/web" in problem.message
        cache.pods.set(core_v1.Pod(metadata=meta, spec=core_v1.PodSpec(containers=(), host_network=True)))
        assert not proxy.port_conflicts()
