"""Tests for planning hostPort rules from a pod, and for applying them in the Service proxy's loop."""

import asyncio
from contextlib import asynccontextmanager

import msgspec
import pytest

from edgekube.agent.network.services.host_ports import plan_host_ports
from edgekube.agent.network.services.proxy import ServiceProxy
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.types import core_v1
from edgekube.host.network.base import ANY_IPV4, ANY_IPV6, Backend, ForwardingRule, Frontend, Transport
from edgekube.testing.network import MemoryPodNetwork, MemoryServiceRules
from tests.support.pods import build_pod

TCP = Transport.TCP
UDP = Transport.UDP
PORT = Frontend(ANY_IPV4, TCP, 8080)


def pod(*ports, name="web", uid="uid-web", address="", **spec) -> core_v1.Pod:
    container = {"name": "c", "ports": [core_v1.ContainerPort(**port) for port in ports]}
    spec = {"nodeName": "here", **spec}
    return build_pod(name, spec, container=container, status={"podIP": address}, namespace="a", uid=uid)


@pytest.mark.parametrize(
    ("port", "frontend"),
    [
        ({"host_port": 8080}, PORT),
        ({"host_port": 8080, "host_ip": "0.0.0.0"}, PORT),
        ({"host_port": 53, "protocol": "UDP"}, Frontend(ANY_IPV4, UDP, 53)),
        ({"host_port": 8080, "host_ip": "10.50.0.1"}, Frontend("10.50.0.1", TCP, 8080)),
        ({"host_port": 8080, "host_ip": "127.0.0.1"}, Frontend("127.0.0.1", TCP, 8080)),
        ({"host_port": 8080, "host_ip": "fd00::1"}, None),
        ({"protocol": "TCP"}, None),
    ],
)
def test_host_port_rule_matches_the_host_ip_and_protocol_of_the_container_port(port, frontend):
    rules = plan_host_ports(pod({"container_port": 80, "name": "http", **port}), "10.244.1.2")
    backend = Backend("10.244.1.2", 80, local=True)
    # Without hostIP, a hostPort also listens on 127.0.0.0/8, unlike a Service's node port.
    anywhere = frontend is not None and frontend.address == ANY_IPV4
    expected = ForwardingRule("a/web:http", (backend,), own_address=not anywhere, loopback=anywhere)
    assert rules == ({frontend: expected} if frontend else {})


def test_no_host_port_rules_for_host_network_finished_or_addressless_pods():
    port = {"container_port": 80, "host_port": 8080}
    assert plan_host_ports(pod(port), "") == {}
    assert plan_host_ports(pod(port, host_network=True), "10.50.0.1") == {}
    finished = msgspec.structs.replace(pod(port), status=core_v1.PodStatus(phase="Succeeded"))
    assert plan_host_ports(finished, "10.244.1.2") == {}


def test_sidecars_get_host_ports_but_other_init_containers_do_not():
    def init(number: int, policy: str) -> core_v1.Container:
        ports = (core_v1.ContainerPort(container_port=80, host_port=number),)
        return core_v1.Container(name=f"c{number}", ports=ports, restart_policy=policy)

    rules = plan_host_ports(pod(init_containers=(init(1, "Always"), init(2, ""))), "10.244.1.2")
    assert set(rules) == {Frontend(ANY_IPV4, TCP, 1)}


@asynccontextmanager
async def running(cache: ClusterCache, rules: MemoryServiceRules, network: MemoryPodNetwork):
    for copy in (cache.services, cache.endpoint_slices, cache.pods):
        copy.synced.set()

    async def opened() -> MemoryPodNetwork:
        return network

    proxy = ServiceProxy(cache, rules, "here", network=opened)
    task = asyncio.create_task(proxy.run())
    try:
        await asyncio.sleep(1)
        yield await proxy.open_network()
    finally:
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task


@pytest.mark.looptime
class TestLoop:
    async def test_host_port_is_forwarded_as_soon_as_pod_is_attached(self):
        cache = ClusterCache()
        rules = MemoryServiceRules()
        async with running(cache, rules, MemoryPodNetwork("10.244.1.0/28")) as network:
            cache.pods.set(pod({"container_port": 80, "host_port": 8080}))
            await asyncio.sleep(1)
            assert rules.rules == {}
            # The rule is written before the server knows the pod's address.
            attachment = await network.attach("uid-web", "web", sysctls={})
            await asyncio.sleep(1)
            assert rules.rules[PORT].backends == (Backend(attachment.address, 80, local=True),)
            cache.pods.replace(())
            await asyncio.sleep(1)
            assert rules.rules == {}

    async def test_host_port_prefers_the_ip_of_the_pod_interface_over_the_ip_in_the_pod_status(self):
        cache = ClusterCache()
        rules = MemoryServiceRules()
        network = MemoryPodNetwork("10.244.1.0/28")
        port = {"container_port": 80, "host_port": 8080}
        cache.pods.replace(
            [pod(port, address="10.244.1.9"), pod(port, name="other", uid="x", address="10.244.1.8")]
        )
        attachment = await network.attach("uid-web", "web", sysctls={})
        async with running(cache, rules, network) as proxy_network:
            # If two pods use the same port, the first by name wins.
            assert rules.rules[PORT].backends[0].address == "10.244.1.8"
            cache.pods.set(pod(name="other", uid="x"))
            await asyncio.sleep(1)
            assert rules.rules[PORT].backends[0].address == attachment.address
            await proxy_network.detach("uid-web")
            await asyncio.sleep(1)
            assert rules.rules[PORT].backends[0].address == "10.244.1.9"

    async def test_host_port_skips_a_pod_that_is_on_standby_for_another_version(self):
        cache = ClusterCache()
        rules = MemoryServiceRules()
        port = {"container_port": 80, "host_port": 8080}
        first = pod(port, name="a", uid="a", address="10.244.1.8")
        cache.pods.replace([first, pod(port, name="b", uid="b", address="10.244.1.9")])
        async with running(cache, rules, MemoryPodNetwork("10.244.1.0/28")):
            for standby, address in (([first], "10.244.1.9"), ([], "10.244.1.8")):
                cache.parked_pods.replace(standby)
                await asyncio.sleep(1)
                assert rules.rules[PORT].backends[0].address == address

    async def test_pods_without_host_ports_cause_no_updates_of_service_proxy_rules(self):
        cache = ClusterCache()
        rules = MemoryServiceRules()
        async with running(cache, rules, MemoryPodNetwork("10.244.1.0/28")) as network:
            cache.pods.set(pod({"container_port": 80}))
            await network.attach("uid-web", "web", sysctls={})
            await asyncio.sleep(5)
            assert rules.transactions == 1


@pytest.mark.parametrize(
    ("host", "frontends"),
    [
        ("", {Frontend(ANY_IPV4, TCP, 8080): "10.244.1.2", Frontend(ANY_IPV6, TCP, 8080): "fd00:1::2"}),
        ("0.0.0.0", {Frontend(ANY_IPV4, TCP, 8080): "10.244.1.2"}),
        ("::", {Frontend(ANY_IPV6, TCP, 8080): "fd00:1::2"}),
        ("2001:DB8::1", {Frontend("2001:db8::1", TCP, 8080): "fd00:1::2"}),
        ("::1", {}),
    ],
)
def test_dual_stack_pod_gets_host_port_for_each_family_that_host_ip_allows(host, frontends):
    port = {"container_port": 80, "host_port": 8080, "host_ip": host}
    rules = plan_host_ports(pod(port), "10.244.1.2", "fd00:1::2")
    assert {frontend: rule.backends[0].address for frontend, rule in rules.items()} == frontends
