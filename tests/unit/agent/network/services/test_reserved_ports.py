"""Tests for Services and hostPorts that claim a port on which nodes or servers already listen."""

from types import SimpleNamespace

import pytest

from edgekube.agent.network.services.reserved_ports import PortGuard
from edgekube.api.helpers.endpoint_slices import service_key
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, discovery_v1, meta_v1
from edgekube.config.options import ServerOptions
from edgekube.host.network.base import ANY_IPV4, Backend, ForwardingRule, Frontend, Transport
from edgekube.server.app.ha.leadership import _servers_slice

TCP = Transport.TCP
UDP = Transport.UDP
NODE_ADDRESS = "192.168.1.7"
SERVER_ADDRESS = "192.168.1.1"
RULE = ForwardingRule("a/web", (Backend("10.244.1.2", 80),))
SERVICE = core_v1.Service(metadata=meta_v1.ObjectMeta(namespace="a", name="web", uid="u"))


class Events(list):
    def event(self, event):
        self.append(event)


def node(address=NODE_ADDRESS):
    addresses = (core_v1.NodeAddress(type="InternalIP", address=address),)
    return core_v1.Node(status=core_v1.NodeStatus(addresses=addresses))


def api_server(address=SERVER_ADDRESS, port=6443):
    return discovery_v1.EndpointSlice(
        address_type="IPv4",
        endpoints=(discovery_v1.Endpoint(addresses=(address,)),),
        ports=(discovery_v1.EndpointPort(port=port),),
    )


@pytest.fixture
def events():
    return Events()


@pytest.fixture
def guard(events):
    port_guard = PortGuard("edge1", servers=((SERVER_ADDRESS, 8883),), reporter=events)
    port_guard.update(node(), [api_server()])
    return port_guard


def admitted(guard, *frontends, rule=RULE):
    return set(guard.admit(Key("a", "web"), dict.fromkeys(frontends, rule), SERVICE))


@pytest.mark.parametrize("port", [22, 8474, 10250, 10256])
@pytest.mark.parametrize("address", [ANY_IPV4, NODE_ADDRESS])
def test_service_cannot_use_ssh_kubelet_or_proxy_port_on_node_address(guard, events, address, port):
    frontend = Frontend(address, TCP, port)
    assert not admitted(guard, frontend)
    assert not admitted(guard, frontend)
    (event,) = events
    assert (event.path, event.key, event.uid, event.reason) == (
        "v1/services",
        Key("a", "web"),
        "u",
        "PortReserved",
    )
    assert f"port {port}/TCP of node edge1" in event.message


def test_api_server_and_broker_ports_are_reserved_only_on_servers(guard):
    frontends = {Frontend(ANY_IPV4, TCP, port) for port in (6443, 8883)}
    assert admitted(guard, *frontends) == frontends
    assert guard.update(node(SERVER_ADDRESS), [api_server()])
    assert not admitted(guard, *frontends)
    assert guard.update(node(SERVER_ADDRESS), [api_server(port=16443)])
    assert admitted(guard, *frontends) == {Frontend(ANY_IPV4, TCP, 6443)}


def test_control_plane_ports_are_reserved_while_the_node_does_not_know_its_own_ip_address(events):
    guard = PortGuard("edge1", servers=((SERVER_ADDRESS, 8883),), reporter=events)
    guard.update(None, [])
    assert not admitted(guard, Frontend(ANY_IPV4, TCP, 8883))


def test_server_ports_are_reserved_when_server_address_is_loopback(events):
    guard = PortGuard("edge1", servers=(("127.0.0.1", 6443),), reporter=events)
    guard.update(node(), [])
    pod_port = ForwardingRule("a/pod", RULE.backends, own_address=True)
    assert not admitted(guard, Frontend("127.0.0.1", TCP, 6443), rule=pod_port)


def test_service_may_use_a_port_reserved_by_the_node_on_another_address_or_protocol(guard, events):
    free = {Frontend("203.0.113.9", TCP, 22), Frontend("10.96.0.7", TCP, 22), Frontend(ANY_IPV4, UDP, 22)}
    assert admitted(guard, *free) == free
    assert not events


def test_service_rule_for_the_ip_of_a_server_or_node_applies_only_on_the_machine_with_that_ip(guard):
    requested = {
        Frontend(address, TCP, 80): RULE for address in (SERVER_ADDRESS, NODE_ADDRESS, "203.0.113.9")
    }
    rules = guard.admit(Key("a", "web"), requested, SERVICE)
    assert {frontend.address: rule.own_address for frontend, rule in rules.items()} == {
        SERVER_ADDRESS: True,
        NODE_ADDRESS: True,
        "203.0.113.9": False,
    }


@pytest.mark.attack("user", "blocks a component that all users share")
@pytest.mark.parametrize("port", [2379, 2380, 6444])
def test_host_port_cannot_take_the_ports_between_servers(guard, port):
    frontend = Frontend(ANY_IPV4, TCP, port)
    assert admitted(guard, frontend)
    guard.update(node(SERVER_ADDRESS), [api_server()])
    assert not admitted(guard, frontend)


def test_etcd_ports_that_the_servers_publish_are_reserved_on_servers(guard):
    options = ServerOptions(is_replicated=True, etcd_port=12379)
    published = _servers_slice([SimpleNamespace(address=SERVER_ADDRESS)], options)
    assert service_key(published) == Key("default", "kubernetes")
    frontends = {Frontend(ANY_IPV4, TCP, port) for port in (12379, 12380)}
    guard.update(node(), [published])
    assert admitted(guard, *frontends) == frontends
    guard.update(node(SERVER_ADDRESS), [published])
    assert not admitted(guard, *frontends)
