"""Tests that a node drops packets that impersonate a pod, a Service or a router.

The kernel recognizes a forged packet by the interface on which it arrives.
"""

import socket
import struct
import subprocess
from contextlib import closing
from ipaddress import IPv6Address
from pathlib import Path

import pytest

from edgekube.host.network import netns
from edgekube.host.network.base import Frontend
from tests.support.network.node_namespace import TCP, names

pytestmark = pytest.mark.attack("LAN host", "spoofs the IP address of a pod")

PORT = 8087
SERVICE = "10.96.7.1"


def run(namespace: Path, command: str) -> str:
    def work() -> str:
        return subprocess.run(command.split(), check=True, capture_output=True, text=True, timeout=10).stdout

    return netns.run_inside(namespace, work)


def address(node, pod: int) -> str:
    return node.dialect.at(node.pods[pod].address)


def add_address(namespace: Path, claimed: str) -> None:
    # Without nodad, an IPv6 address is tentative at first, and a socket cannot be bound to it.
    run(namespace, f"ip addr add {claimed} dev lo{' nodad' if ':' in claimed else ''}")


def send(node, namespace: Path, source: str) -> None:
    """Send a datagram from the given source address to the first pod."""

    def work() -> None:
        with socket.socket(node.dialect.family, socket.SOCK_DGRAM) as sock:
            sock.bind((source, 0))
            sock.sendto(b"!", (address(node, 0), PORT))

    netns.run_inside(namespace, work)


def first_received_source(node, namespace: Path, sources: list[str]) -> str:
    """Send a datagram from each address, and return the source of the first one that arrives.

    The last address in `sources` must be genuine, so that at least one datagram arrives.
    """
    inbox = netns.run_inside(
        Path(node.pods[0].netns), lambda: socket.socket(node.dialect.family, socket.SOCK_DGRAM)
    )
    with closing(inbox):
        inbox.bind((node.dialect.at("0.0.0.0"), PORT))
        inbox.settimeout(20)
        for source in sources:
            send(node, namespace, source)
        return str(inbox.recvfrom(10)[1][0])


@pytest.mark.root
async def test_lan_host_cannot_spoof_a_pod_or_service_address(each_node):
    with each_node.outsider() as lan:
        forged = [address(each_node, 1), each_node.dialect.at(SERVICE)]
        genuine = each_node.dialect.at("10.50.0.2")
        run(lan, f"ip route add {address(each_node, 0)} via {each_node.dialect.at('10.50.0.1')}")
        for claimed in forged:
            add_address(lan, claimed)
        assert first_received_source(each_node, lan, [*forged, genuine]) == genuine


@pytest.mark.root
async def test_pod_cannot_spoof_the_address_of_another_pod(each_node):
    """Spoofing fails even if `rp_filter` is in loose mode for all interfaces, as on Ubuntu."""
    Path("/proc/sys/net/ipv4/conf/all/rp_filter").write_text("2")
    attacker = Path(each_node.pods[2].netns)
    (victim, genuine) = (address(each_node, pod) for pod in (1, 2))
    add_address(attacker, victim)
    assert first_received_source(each_node, attacker, [victim, genuine]) == genuine


def router_advertisement(mac: bytes) -> bytes:
    """Build a router advertisement that makes fe80::1 the default router (RFC 4861, section 4.2)."""
    ends = IPv6Address("fe80::1").packed + IPv6Address("ff02::1").packed
    body = struct.pack("!BBHBBHII", 134, 0, 0, 64, 0, 1800, 0, 0)
    total = sum(
        struct.unpack(
            f"!{(len(ends) + 8 + len(body)) // 2}H", ends + struct.pack("!II", len(body), 58) + body
        )
    )
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    body = body[:2] + struct.pack("!H", ~total & 0xFFFF) + body[4:]
    header = struct.pack("!IHBB", 6 << 28, len(body), 58, 255)
    return bytes.fromhex("333300000001") + mac + b"\x86\xdd" + header + ends + body


@pytest.mark.root
async def test_node_ignores_ipv6_router_advertisements_from_pods(each_node):
    """Otherwise a pod could receive all of the node's IPv6 traffic, even in an IPv4 cluster."""

    def claim() -> None:
        with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as sock:
            sock.bind(("eth0", 0))
            sock.send(router_advertisement(sock.getsockname()[4]))

    netns.run_inside(Path(each_node.pods[0].netns), claim)
    # This reply uses the same interface, so it arrives after the advertisement.
    assert names(each_node.ask(Frontend(each_node.pods[0].address, TCP, 8080))) == {"pod-0": 1}
    assert "default" not in run(each_node.namespace, "ip -6 route show")
