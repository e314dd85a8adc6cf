"""Tests which program, pod or Service gets a port at the machine's own addresses."""

import socket

import pytest

from edgekube.agent.network.services.machine_ports import claims_of, plan_ports
from edgekube.agent.network.services.machine_sockets import MachineSockets, UsedPorts, read_sockets
from edgekube.agent.network.services.plan import DesiredRules, NodeContext, plan_service
from edgekube.agent.network.services.reserved_ports import PortGuard
from edgekube.api.edge.listeners import Listener
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.host.network.base import ForwardingRule, Frontend, Transport
from edgekube.server.app.main import _publish_ports

NODE = Frontend("192.0.2.7", Transport.TCP, 5000)
ANY = NODE._replace(address="0.0.0.0")


def claims(kind, namespace="a"):
    is_balancer = kind.endswith("balancer")
    rules = dict.fromkeys(
        (NODE, ANY) if is_balancer else (ANY,), ForwardingRule("", (), own_address=is_balancer)
    )
    return claims_of(
        Key(namespace, "x"),
        rules,
        is_pod=kind == "pod",
        is_confined="confined" in kind,
        addresses={NODE.address},
    )


@pytest.mark.parametrize(
    ("address", "refused", "is_exempt"),
    [
        ("0.0.0.0", {NODE, ANY}, False),
        ("::", {NODE, ANY}, False),
        (NODE.address, {NODE}, True),
        ("10.89.0.1", set(), True),
        ("127.0.0.53", set(), False),
    ],
)
def test_program_keeps_the_addresses_on_which_it_listens(address, refused, is_exempt):
    listening = NODE._replace(address=address)
    plan = plan_ports(claims("balancer"), UsedPorts(sockets=frozenset({listening})))
    assert {each.frontend for each in plan.refused} == refused
    assert (listening in plan.exemptions) == is_exempt


@pytest.mark.parametrize(
    ("winner", "loser"),
    [
        ("pod", "confined balancer"),
        ("pod", "confined node port"),
        ("balancer", "confined node port"),
        ("balancer", "confined balancer"),
        ("confined node port", "confined balancer"),
    ],
)
def test_service_cannot_take_the_port_of_another_namespace(winner, loser):
    refused = plan_ports(claims(loser) + claims(winner, "z"), UsedPorts()).refused
    assert refused == dict.fromkeys(claims(loser), "a Service or a pod of another namespace uses it")
    assert not plan_ports(claims(loser), UsedPorts()).refused


def test_remembered_port_is_refused_only_to_confined_services():
    used = UsedPorts(remembered=frozenset({Listener(5000, "TCP")}))
    assert not plan_ports(claims("node port"), used).refused
    (reason,) = plan_ports(claims("confined node port"), used).refused.values()
    assert "delete 5000-TCP" in reason


@pytest.mark.parametrize("confined", [True, False])
def test_neither_a_confined_service_nor_a_false_node_address_displaces_a_rule(confined):
    desired = DesiredRules()
    desired.put(Key("z", "first"), {NODE: ForwardingRule("first", ())}, confined=confined)
    desired.put(
        Key("a", "thief"), {NODE: ForwardingRule("thief", (), own_address=not confined)}, confined=confined
    )
    assert desired.get(NODE).name == "first"
    desired.put(Key("z", "first"), {})
    assert desired.get(NODE).name == "thief"


def test_connections_to_the_current_or_former_address_of_another_node_are_not_translated():
    spec = core_v1.ServiceSpec(
        type="LoadBalancer",
        cluster_ip="10.96.0.7",
        external_ips=("192.0.2.3",),
        ports=(core_v1.ServicePort(port=80),),
    )
    entries = tuple(core_v1.LoadBalancerIngress(ip=ip) for ip in ("192.0.2.1", "192.0.2.2"))
    status = core_v1.ServiceStatus(load_balancer=core_v1.LoadBalancerStatus(ingress=entries))
    node = NodeContext("here", nodes=frozenset({"192.0.2.1", "192.0.2.3"}))
    rules = plan_service(core_v1.Service(spec=spec, status=status), (), node)
    assert [each.address for each, rule in rules.items() if not rule.own_address] == ["10.96.0.7"]


async def test_host_ports_and_moved_dashboard_are_protected_but_the_agent_itself_is_ignored(tmp_path):
    paths = ServerPaths(tmp_path)
    _publish_ports(ServerOptions(dashboard_port=9446), paths)
    sockets = MachineSockets(tmp_path / "used", server_ports=paths.ports)
    with socket.create_server(("127.0.0.1", 0)) as own:
        port = own.getsockname()[1]
        used = sockets.scan({Listener(30500, "TCP")}, requested={port})
    assert ANY._replace(port=9446) in used.sockets
    guard = PortGuard("here", sockets=sockets)
    await guard.decide(0)
    confined = core_v1.Service(metadata=meta_v1.ObjectMeta(annotations={"edgekube.io/confined": "true"}))
    assert not guard.may_listen(confined, 30500)
    assert guard.may_listen(confined, port)
    assert guard.may_listen(core_v1.Service(), 30500)


def test_sctp_endpoints_count_as_listening_sockets(tmp_path):
    (tmp_path / "sctp").mkdir()
    (tmp_path / "sctp" / "eps").write_text(
        "ENDPT SOCK STY SST HBKT LPORT UID INODE LADDRS\n0 0 2 10 8 3868 0 77 0.0.0.0\n"
    )
    assert list(read_sockets(tmp_path)) == [(Frontend("0.0.0.0", Transport.SCTP, 3868), "77")]
