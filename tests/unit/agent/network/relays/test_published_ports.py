"""Tests for the plan in edgekube.agent.network.relays.published_ports.

tests/e2e/test_host_network.py tests the whole path.
"""

import msgspec

from edgekube.agent.network.relays.published_ports import plan_published_ports
from edgekube.api.types import core_v1, networking_v1

HAS_ADDRESS = {"loadBalancer": {"ingress": [{"ip": "127.0.0.1"}]}}


def node(*addresses, ready="True"):
    entries = [{"type": "InternalIP", "address": address} for address in addresses]
    entries.append({"type": "ExternalIP", "address": "127.0.0.1"})
    status = {"addresses": entries, "conditions": [{"type": "Ready", "status": ready}]}
    return msgspec.convert({"status": status}, core_v1.Node)


def service(*ports, status=None, families=("IPv4",)):
    spec = {"clusterIP": "10.96.0.7", "ports": ports, "ipFamilies": families}
    return msgspec.convert({"spec": spec, "status": status or {}}, core_v1.Service)


def ingress(*, status=None, tls=()):
    return msgspec.convert({"spec": {"tls": tls}, "status": status or {}}, networking_v1.Ingress)


def plan(services=(), ingresses=(), *, nodes=None):
    ports = plan_published_ports(services, ingresses, nodes=nodes or [node("10.50.0.2", "fd00:50::2")])
    return {tuple(port): list(target.upstreams) for port, target in ports.items()}


def test_only_tcp_and_udp_node_ports_are_published_on_the_host():
    ports = [
        {"port": 1},
        {"port": 2, "nodePort": 30002, "protocol": "UDP"},
        {"port": 3, "nodePort": 30003, "protocol": "SCTP"},
    ]
    assert plan([service(*ports)]) == {("UDP", 30002): [("10.50.0.2", 30002)]}


def test_port_published_on_the_host_prefers_ready_nodes_as_forwarding_targets():
    nodes = [node("10.50.0.10", ready="Unknown"), node("10.50.0.11")]
    planned = plan([service({"port": 80, "nodePort": 30080})], nodes=nodes)
    assert planned == {("TCP", 30080): [("10.50.0.11", 30080), ("10.50.0.10", 30080)]}


def test_an_ipv6_service_is_reached_at_the_nodes_ipv6_address():
    planned = plan([service({"port": 80, "nodePort": 30080}, families=("IPv6",))])
    assert planned == {("TCP", 30080): [("fd00:50::2", 30080)]}


def test_a_load_balancer_without_node_ports_is_reached_at_its_cluster_ip():
    assert plan([service({"port": 80}, status=HAS_ADDRESS)]) == {("TCP", 80): [("10.96.0.7", 80)]}


def test_ingress_ports_80_and_443_are_published_on_the_host_only_when_they_are_served():
    assert plan(ingresses=[ingress()]) == {}
    assert plan(ingresses=[ingress(status=HAS_ADDRESS)]).keys() == {("TCP", 80)}
    assert plan(ingresses=[ingress(status=HAS_ADDRESS, tls=[{}])]).keys() == {("TCP", 80), ("TCP", 443)}


def test_load_balancer_takes_precedence_over_ingress_for_port_80():
    balancer = service({"port": 80, "nodePort": 30080}, status=HAS_ADDRESS)
    assert plan([balancer], [ingress(status=HAS_ADDRESS)])["TCP", 80] == [("10.50.0.2", 30080)]
