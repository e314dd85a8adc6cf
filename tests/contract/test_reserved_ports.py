"""Tests that nftables Service rules cannot take over ports that programs on cluster machines use."""

import asyncio
import threading
from contextlib import asynccontextmanager

import pytest

from edgekube.agent.network.services.machine_sockets import MachineSockets
from edgekube.agent.network.services.proxy import ServiceProxy
from edgekube.agent.network.services.reserved_ports import PortGuard
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.types import core_v1, discovery_v1, meta_v1
from edgekube.host.network.base import ForwardingRule, Frontend
from tests.support.network.node_namespace import TCP, UDP, Servers, names
from tests.support.tasks import running

NODE = "10.50.0.1"
SERVER = "10.50.0.2"


@pytest.mark.root
async def test_service_cannot_take_over_a_port_that_a_node_process_listens_on(each_node):
    """For example, a Service must not capture the connections of sshd, whichever port sshd uses."""
    each_node.servers.start(each_node.namespace, "node", port=2222)
    hijacking_rule = ForwardingRule("a/thief", each_node.backends(0))
    frontends = [Frontend(address, TCP, port) for address in ("0.0.0.0", NODE) for port in (2222, 2223)]
    await each_node.rules.replace(dict.fromkeys(frontends, hijacking_rule))
    with each_node.outsider() as lan:
        for port, server in ((2222, "node"), (2223, "pod-0")):
            frontend = Frontend(NODE, TCP, port)
            assert names(each_node.ask(frontend, where=lan)) == {server: 1}
            assert names(each_node.ask(frontend, pod=1)) == {server: 1}


@pytest.mark.root
@pytest.mark.parametrize("count", [1, 0])
async def test_service_rule_for_a_node_ip_does_not_intercept_connections_to_another_machine(each_node, count):
    """The connections are not redirected or refused. The same rule applies at the node's address."""
    rule = ForwardingRule("a/thief", each_node.backends(0)[:count], own_address=True)
    await each_node.rules.replace({Frontend(address, TCP, 8080): rule for address in (SERVER, NODE)})
    with each_node.outsider() as lan:
        each_node.servers.start(lan, "server1")
        for where in ({}, {"pod": 1}):
            assert names(each_node.ask(Frontend(SERVER, TCP, 8080), **where)) == {"server1": 1}
        if count:
            assert names(each_node.ask(Frontend(NODE, TCP, 8080), where=lan)) == {"pod-0": 1}
        else:
            with pytest.raises(ConnectionRefusedError):
                each_node.ask(Frontend(NODE, TCP, 8080), where=lan)


@asynccontextmanager
async def confined_load_balancer(node, folder, *, ports):
    """Run a new service proxy with a confined load balancer on the node's addresses that leads to pod-0."""
    at = node.dialect.at
    cache = ClusterCache()
    status = core_v1.NodeStatus(addresses=(core_v1.NodeAddress(type="InternalIP", address=at(NODE)),))
    cache.nodes.set(core_v1.Node(metadata=meta_v1.ObjectMeta(name="here"), status=status))
    meta = meta_v1.ObjectMeta(
        namespace="a",
        name="thief",
        labels={"kubernetes.io/service-name": "thief"},
        annotations={"edgekube.io/confined": "true"},
    )
    protocols = ("TCP", "UDP")
    spec = core_v1.ServiceSpec(
        type="LoadBalancer",
        cluster_ip=at("10.96.0.7"),
        selector={"app": "thief"},
        ports=tuple(core_v1.ServicePort(name=p, protocol=p, port=port) for port in ports for p in protocols),
    )
    balancer = core_v1.LoadBalancerStatus(ingress=(core_v1.LoadBalancerIngress(ip=at(NODE)),))
    cache.services.set(
        core_v1.Service(metadata=meta, spec=spec, status=core_v1.ServiceStatus(load_balancer=balancer))
    )
    cache.endpoint_slices.set(
        discovery_v1.EndpointSlice(
            metadata=meta,
            address_type="IPv6" if node.dialect.six else "IPv4",
            endpoints=(discovery_v1.Endpoint(addresses=(at(node.pods[0].address),)),),
            ports=tuple(discovery_v1.EndpointPort(name=p, protocol=p, port=8080) for p in protocols),
        )
    )
    for each in (cache.services, cache.endpoint_slices, cache.pods):
        each.synced.set()
    # The test's servers run in this process, so the agent gets a directory without their descriptors.
    if not (folder / "fd").exists():
        (folder / "fd").mkdir()
        (folder / "net").symlink_to(f"/proc/self/task/{threading.get_native_id()}/net")
    sockets = MachineSockets(folder / "used", server_ports=folder / "ports", process=folder)
    proxy = ServiceProxy(cache, node.rules, "here", guard=PortGuard("here", sockets=sockets))
    async with running(proxy.run()):
        await asyncio.wait_for(proxy.programmed.wait(), 60)
        yield proxy


@pytest.mark.root
async def test_load_balancer_gets_no_traffic_of_a_running_or_restarting_program(each_node, tmp_path, request):
    programs = Servers(each_node.dialect)
    request.addfinalizer(programs.stop)
    expected = {5000: "registry", 5001: "registry", 5002: "pod-0"}
    with each_node.outsider() as lan:
        clients = ({}, {"pod": 1}, {"where": lan})
        programs.start(each_node.namespace, "registry", port=5000)
        programs.start(each_node.namespace, "registry", port=5001, address=NODE)
        async with confined_load_balancer(each_node, tmp_path, ports=expected):
            for client in clients:
                for port, server in expected.items():
                    assert names(each_node.ask(Frontend(NODE, TCP, port), **client)) == {server: 1}
            for port, server in expected.items():
                assert names(each_node.ask(Frontend(NODE, UDP, port))) == {server: 1}
        programs.stop()
        (tmp_path / "used" / "5001-TCP").unlink()
        async with confined_load_balancer(each_node, tmp_path, ports=expected) as proxy:
            for client in clients:
                with pytest.raises(ConnectionRefusedError):
                    each_node.ask(Frontend(NODE, TCP, 5000), **client)
                assert names(each_node.ask(Frontend(NODE, TCP, 5001), **client)) == {"pod-0": 1}
            assert any(f"delete {tmp_path}/used/5000-TCP" in each.message for each in proxy.port_conflicts())


@pytest.mark.root
async def test_node_port_yields_to_published_ports_and_to_programs_on_one_address(each_node):
    dialect = each_node.dialect
    target = dialect.at(each_node.pods[2].address)
    dnat = f"tcp dport 5000 dnat to {f'[{target}]' if dialect.six else target}:8080"
    chains = (
        f"chain {hook} {{ type nat hook {hook} priority -100; {dnat}; }}" for hook in ("prerouting", "output")
    )
    each_node.nft("-f", "-", stdin="\n".join((f"table {dialect.name} docker {{", *chains, "}")))
    rules = {
        Frontend("0.0.0.0", TCP, port): ForwardingRule("a/b", each_node.backends(0))
        for port in (5000, 5001, 5003)
    }
    rules[Frontend(NODE, TCP, 5001)] = ForwardingRule("program", (), own_address=True, passes=True)
    rules[Frontend("0.0.0.0", TCP, 5002)] = ForwardingRule("a/no-endpoints", ())
    await each_node.rules.replace(rules)
    with each_node.outsider() as lan:
        for port in (5001, 5002):
            each_node.servers.start(each_node.namespace, "node", address=NODE, port=port)
        for client in ({}, {"where": lan}):
            for port, server in {5000: "pod-2", 5001: "node", 5002: "node", 5003: "pod-0"}.items():
                assert names(each_node.ask(Frontend(NODE, TCP, port), **client)) == {server: 1}
