"""Services and hostPorts that want what the cluster's machines listen on."""

import pytest

from edgekube.api.resource import Key
from edgekube.api.types import core_v1, discovery_v1, meta_v1
from edgekube.network.base import ANY_IPV4, Backend, ForwardingRule, Frontend, Transport
from edgekube.proxy.services.reserved_ports import PortGuard

TCP = Transport.TCP
UDP = Transport.UDP
OWN = "192.168.1.7"
MASTER = "192.168.1.1"
RULE = ForwardingRule("a/web", (Backend("10.244.1.2", 80),))
SERVICE = core_v1.Service(metadata=meta_v1.ObjectMeta(namespace="a", name="web", uid="u"))


class Events(list):
    def event(self, event):
        self.append(event)


def node(address=OWN):
    addresses = (core_v1.NodeAddress(type="InternalIP", address=address),)
    return core_v1.Node(status=core_v1.NodeStatus(addresses=addresses))


def api_server(address=MASTER, port=6443):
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
    made = PortGuard("edge1", servers=((MASTER, 8883),), reporter=events)
    made.update(node(), [api_server()])
    return made


def admitted(guard, *frontends, rule=RULE):
    return set(guard.admit(Key("a", "web"), dict.fromkeys(frontends, rule), SERVICE))


@pytest.mark.parametrize("port", [22, 10250, 10256])
@pytest.mark.parametrize("address", [ANY_IPV4, OWN])
def test_what_every_node_listens_on_is_refused(guard, events, address, port):
    wanted = Frontend(address, TCP, port)
    assert not admitted(guard, wanted)
    assert not admitted(guard, wanted)
    (event,) = events
    assert (event.path, event.key, event.uid, event.reason) == (
        "v1/services",
        Key("a", "web"),
        "u",
        "PortReserved",
    )
    assert f"port {port}/TCP of node edge1" in event.message


def test_servers_ports_are_refused_on_servers_only(guard):
    ways = {Frontend(ANY_IPV4, TCP, port) for port in (6443, 8883)}
    assert admitted(guard, *ways) == ways
    assert guard.update(node(MASTER), [api_server()])
    assert not admitted(guard, *ways)
    assert guard.update(node(MASTER), [api_server(port=16443)])
    assert admitted(guard, *ways) == {Frontend(ANY_IPV4, TCP, 6443)}


def test_until_a_node_knows_its_address_it_may_be_a_server(events):
    guard = PortGuard("edge1", servers=((MASTER, 8883),), reporter=events)
    guard.update(None, [])
    assert not admitted(guard, Frontend(ANY_IPV4, TCP, 8883))


def test_a_server_reached_by_loopback_is_here(events):
    guard = PortGuard("edge1", servers=(("127.0.0.1", 6443),), reporter=events)
    guard.update(node(), [])
    pod_port = ForwardingRule("a/pod", RULE.backends, own_address=True)
    assert not admitted(guard, Frontend("127.0.0.1", TCP, 6443), rule=pod_port)


def test_other_addresses_and_protocols_are_free(guard, events):
    free = {Frontend("203.0.113.9", TCP, 22), Frontend("10.96.0.7", TCP, 22), Frontend(ANY_IPV4, UDP, 22)}
    assert admitted(guard, *free) == free
    assert not events


def test_at_a_servers_address_only_that_machine_forwards(guard):
    places = {Frontend(address, TCP, 80): RULE for address in (MASTER, OWN, "203.0.113.9")}
    rules = guard.admit(Key("a", "web"), places, SERVICE)
    assert {where.address: rule.own_address for where, rule in rules.items()} == {
        MASTER: True,
        OWN: True,
        "203.0.113.9": False,
    }
