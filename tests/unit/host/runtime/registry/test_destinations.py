"""Tests the addresses to which a registry can direct the agent. DNS and routing are simulated."""

import asyncio
import socket
from contextlib import closing
from types import SimpleNamespace

import msgspec
import pytest

from edgekube.agent.network.services.cluster_addresses import cluster_addresses
from edgekube.agent.network.services.machine_sockets import UsedPorts
from edgekube.agent.network.services.reserved_ports import PortGuard
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.types import core_v1
from edgekube.host.network.base import Frontend, Transport
from edgekube.host.runtime.registry.client import RegistryClient, RegistryConnectionError
from edgekube.host.runtime.registry.configuration import RegistryEndpoint
from edgekube.host.runtime.registry.http_proxy import HttpProxy, ProxySettings

pytestmark = pytest.mark.attack("user", "directs a node's pull to an internal address")
PUBLIC = "1.2.3.4"
LAN = "192.168.77.9"
NODE = "192.168.77.2"
INTERNAL = {
    "loopback": ("127.0.0.1:81", "0.0.0.0:81", "[::1]:81", "[::ffff:127.0.0.1]:81", "2130706433:81"),
    "link-local or metadata": ("169.254.169.254", "[fe80::1]", "[fd00:ec2::254]"),
    "a pod or a cluster IP": ("10.42.1.5", "10.99.0.1", "pod.test"),
    "a port of a Service": ("127.0.0.1:30500", f"{NODE}:30500", "127.0.0.1:80", "192.168.77.200:5000"),
    "an address of a node": (f"{NODE}:81",),
}
REFERRALS = {
    "realm": 'HTTP/1.1 401 No\r\nWWW-Authenticate: Bearer realm="http://{}/secret"\r\n\r\n',
    "redirect": "HTTP/1.1 307 There\r\nLocation: http://{}/secret\r\n\r\n",
}


def cluster():
    cache = ClusterCache()
    node = {"metadata": {"name": "a"}, "status": {"addresses": [{"type": "InternalIP", "address": NODE}]}}
    cache.nodes.set(msgspec.convert(node, core_v1.Node))
    spec = {"clusterIPs": ["10.99.0.1"], "ports": [{"port": 5000, "nodePort": 30500}]}
    for name, status in (("a", {}), ("b", {"loadBalancer": {"ingress": [{"ip": "192.168.77.200"}]}})):
        service = {"metadata": {"name": name}, "spec": spec, "status": status}
        cache.services.set(msgspec.convert(service, core_v1.Service))
    return cluster_addresses(cache, ("10.42.0.0/16", ""), guard=PortGuard("a"))


@pytest.fixture
async def network(monkeypatch):
    """Route every connection to one local server, and record the address that it was opened to."""
    responses = []
    connected = []
    names = {"pod.test": ["10.42.1.5"]}
    open_connection = asyncio.open_connection

    async def serve(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write((responses.pop(0) if responses else 'HTTP/1.1 200 OK\r\n\r\n{"token":"t"}').encode())
        writer.close()

    async def resolve(host, port, **_):
        answers = names.get(host, [host])
        address = answers.pop(0) if len(answers) > 1 else answers[0]
        return socket.getaddrinfo(address, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)

    async def connect(address, _port, **_):
        connected.append(address)
        return await open_connection(*server.sockets[0].getsockname())

    async def pull(host, *replies, is_listed=False, scheme="http", proxies=None, cluster=cluster):
        responses[:] = replies
        connected.clear()
        endpoint = RegistryEndpoint(host, "a", url=f"{scheme}://{host}/v2", is_listed=is_listed)
        async with RegistryClient(endpoint, None, cluster=cluster, proxies=proxies).request(
            "blobs/1", {}
        ) as reply:
            assert reply.status == 200

    with closing(await asyncio.start_server(serve, "127.0.0.1", 0)) as server:
        monkeypatch.setattr(asyncio, "open_connection", connect)
        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", resolve)
        yield SimpleNamespace(pull=pull, connected=connected, names=names)


@pytest.mark.parametrize("kind", REFERRALS)
@pytest.mark.parametrize("registry", [PUBLIC, LAN, "127.0.0.1:5000"])
async def test_registry_cannot_refer_the_agent_to_an_internal_address(network, registry, kind):
    for target in (registry, "5.6.7.8"):
        await network.pull(registry, REFERRALS[kind].format(target))
    for reason, targets in INTERNAL.items():
        for target in targets:
            with pytest.raises(RegistryConnectionError, match=f"may not refer the node to .*{reason}"):
                await network.pull(registry, REFERRALS[kind].format(target))
            assert len(network.connected) == 1


async def test_registry_in_the_cluster_must_be_listed_and_is_not_trusted_like_the_node(network):
    realm = REFERRALS["realm"].format("127.0.0.1:81")
    await network.pull("127.0.0.1:5000", realm, is_listed=True)
    await network.pull(NODE, scheme="https")
    for reason in ("a port of a Service", "a pod or a cluster IP", "link-local or metadata"):
        for host in INTERNAL[reason]:
            with pytest.raises(RegistryConnectionError, match=f"the registry is at .*{reason}"):
                await network.pull(host)
            assert not network.connected
            await network.pull(host, is_listed=True)
            with pytest.raises(RegistryConnectionError, match="loopback"):
                await network.pull(host, realm, is_listed=True)


async def test_public_host_can_refer_to_the_lan_only_if_it_is_the_listed_registry(network):
    to_lan, to_public = map(REFERRALS["redirect"].format, (LAN, "5.6.7.8"))
    await network.pull("192.168.77.10", to_lan)
    await network.pull(PUBLIC, to_lan, is_listed=True)
    with pytest.raises(RegistryConnectionError, match="private address"):
        await network.pull(PUBLIC, to_lan)
    with pytest.raises(RegistryConnectionError, match="private address"):
        await network.pull(PUBLIC, to_public, to_lan, is_listed=True)


async def test_registry_cannot_rebind_its_name_to_the_loopback_interface(network):
    network.names["a.test"] = [PUBLIC, "127.0.0.1"]
    with pytest.raises(RegistryConnectionError, match="loopback"):
        await network.pull("a.test:81", REFERRALS["realm"].format("a.test:81"))
    assert network.connected == [PUBLIC]


async def test_internal_address_is_not_requested_through_a_proxy(network):
    proxies = ProxySettings(http=HttpProxy(host=LAN, port=3128))
    await network.pull("a.test", REFERRALS["realm"].format("b.test"), proxies=proxies)
    with pytest.raises(RegistryConnectionError, match="metadata"):
        await network.pull("a.test", REFERRALS["realm"].format("169.254.169.254"), proxies=proxies)


async def test_error_does_not_quote_the_response_of_another_protocol(network):
    with pytest.raises(RegistryConnectionError, match=r"illegal status line$"):
        await network.pull("127.0.0.1:22", "SSH-2.0-secret\r\n\r\n")


async def cluster_with_confined_balancer(*, puller, sockets):
    """Return the addresses for the node `puller`, while a user requests two ports of the node `a`."""
    cache = ClusterCache()
    status = {"addresses": [{"type": "InternalIP", "address": NODE}]}
    node = msgspec.convert({"metadata": {"name": "a"}, "status": status}, core_v1.Node)
    cache.nodes.set(node)
    service = {
        "metadata": {"name": "thief", "annotations": {"edgekube.io/confined": "true"}},
        "spec": {"ports": [{"port": 5000, "nodePort": 30500}, {"port": 5001, "protocol": "UDP"}]},
        "status": {"loadBalancer": {"ingress": [{"ip": NODE}]}},
    }
    cache.services.set(msgspec.convert(service, core_v1.Service))
    used = UsedPorts(sockets=frozenset(Frontend(host, Transport.TCP, port) for host, port in sockets))
    guard = PortGuard(puller, sockets=SimpleNamespace(scan=lambda *_, **__: used))
    guard.update(node if puller == "a" else None, ())
    await guard.decide(0)
    return lambda: cluster_addresses(cache, (), guard=guard)


@pytest.mark.parametrize(
    ("host", "port", "bound"), [(NODE, 5000, "::"), (NODE, 30500, NODE), ("127.0.0.1", 30500, "0.0.0.0")]
)
async def test_service_does_not_disable_a_registry_that_keeps_its_port_on_this_node(
    network, host, port, bound
):
    addresses = await cluster_with_confined_balancer(puller="a", sockets=[(bound, port)])
    await network.pull(f"{host}:{port}", cluster=addresses)
    addresses = await cluster_with_confined_balancer(puller="a", sockets=[("127.0.0.2", port)])
    with pytest.raises(RegistryConnectionError, match="a port of a Service"):
        await network.pull(f"{host}:{port}", cluster=addresses)
    await network.pull(f"{host}:5001", cluster=addresses)


@pytest.mark.parametrize("registry", [f"{NODE}:5000", f"{NODE}:30500"])
async def test_confined_service_does_not_disable_a_registry_on_another_node(network, registry):
    addresses = await cluster_with_confined_balancer(puller="b", sockets=())
    realm = REFERRALS["realm"].format
    await network.pull(registry, cluster=addresses)
    await network.pull(registry, realm(f"{NODE}:81"), is_listed=True, cluster=addresses)
    await network.pull(LAN, realm(registry), is_listed=True, cluster=addresses)
    for target, is_listed in ((f"{NODE}:81", False), ("127.0.0.1:81", True)):
        with pytest.raises(RegistryConnectionError, match="may not refer"):
            await network.pull(registry, realm(target), is_listed=is_listed, cluster=addresses)
