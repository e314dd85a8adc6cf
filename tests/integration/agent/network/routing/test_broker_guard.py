"""Tests that a pod cannot use up its node's connections to the broker."""

import asyncio
import socket
import subprocess
from contextlib import ExitStack

import pytest

from edgekube.agent.network.routing.broker_guard import BrokerGuard
from edgekube.host.network import netns
from edgekube.host.network.nftables import broker_filter, connection_limit, pod_masquerade
from edgekube.lib.net.hosts import socket_family, url_host
from edgekube.protocol.mqtt import MqttTransport
from edgekube.protocol.options import TransportOptions

pytestmark = [pytest.mark.root, pytest.mark.attack("pod", "uses up its node's connections to the broker")]


def attach(node, name, *, prefix, length):
    """Create a network namespace with the address 2 of a network, in which the node has the address 1."""
    path = node.with_name(f"{node.name}-{name}")
    netns.create(path)
    suffix = f"/{length} nodad" if ":" in prefix else f"/{length}"
    script = f"""
        echo 0 > /proc/sys/net/ipv6/conf/default/accept_dad
        echo 1 | tee /proc/sys/net/ipv4/ip_forward > /proc/sys/net/ipv6/conf/all/forwarding
        ip link add {name} up type veth peer eth0 netns {path.name}
        ip address add {prefix}1{suffix} dev {name}
        ip -n {path.name} link set eth0 up
        ip -n {path.name} address add {prefix}2{suffix} dev eth0
        ip -n {path.name} route add default via {prefix}1
    """
    subprocess.run(["ip", "netns", "exec", node.name, "sh", "-ec", script], check=True)
    return path


@pytest.mark.parametrize(
    ("pods", "lan", "length"), [("10.42.0.", "192.0.2.", 24), ("fd00:42::", "fd00:1::", 64)]
)
def test_pod_cannot_use_up_the_broker_connections_of_its_node(namespace, pods, lan, length):
    pod = attach(namespace, "ekpod", prefix=pods, length=length)
    server = attach(namespace, "lan", prefix=lan, length=length)
    cidr = f"{pods}0/{length}"
    host = f"{lan}2"
    pod_masquerade.program(cidr, cidr, "")
    transport = MqttTransport(TransportOptions(brokers=("mqtts://127.0.0.1:8883",), client_id="node"))
    guard = BrokerGuard(transport, [cidr])
    with ExitStack() as stack:

        def serve():
            connection_limit.program(8883, 1)
            for port in (8883, 6883):
                stack.enter_context(socket.create_server((host, port), family=socket_family(host)))

        def connect(source, port):
            stack.enter_context(netns.run_inside(source, lambda: socket.create_connection((host, port), 30)))

        netns.run_inside(server, serve)
        asyncio.run(guard.reconcile())
        transport.set_brokers([f"mqtts://{url_host(host)}:8883"])
        for _ in ("after a move of the broker", "after a flush"):
            asyncio.run(guard.reconcile())
            connect(pod, 6883)
            with pytest.raises(ConnectionRefusedError):
                connect(pod, 8883)
            broker_filter.clear()
        asyncio.run(guard.reconcile())
        connect(namespace, 8883)
