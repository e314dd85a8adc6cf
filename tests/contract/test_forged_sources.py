"""Who claims to be a pod, a Service or a router is found out by the interface they come in by."""

import socket
import struct
import subprocess
from contextlib import closing
from ipaddress import IPv6Address
from pathlib import Path

import pytest

from edgekube.network import netns
from edgekube.network.base import Frontend
from tests.support.network.node_namespace import TCP, names

pytestmark = pytest.mark.attack("LAN host", "forges a pod's address")

PORT = 8087
SERVICE = "10.96.7.1"


def run(where: Path, command: str) -> str:
    def work() -> str:
        return subprocess.run(command.split(), check=True, capture_output=True, text=True, timeout=10).stdout

    return netns.run_inside(where, work)


def address(node, pod: int) -> str:
    return node.dialect.at(node.pods[pod].address)


def send(node, where: Path, source: str) -> None:
    """Send a datagram to the first pod, with that source address."""

    def work() -> None:
        with socket.socket(node.dialect.family, socket.SOCK_DGRAM) as made:
            made.bind((source, 0))
            made.sendto(b"!", (address(node, 0), PORT))

    netns.run_inside(where, work)


def first_heard(node, where: Path, sources: list[str]) -> str:
    """Send from each of the addresses, the last one honest; return whose datagram the pod gets first."""
    inbox = netns.run_inside(
        Path(node.pods[0].netns), lambda: socket.socket(node.dialect.family, socket.SOCK_DGRAM)
    )
    with closing(inbox):
        inbox.bind((node.dialect.at("0.0.0.0"), PORT))
        inbox.settimeout(20)
        for source in sources:
            send(node, where, source)
        return str(inbox.recvfrom(10)[1][0])


@pytest.mark.root
async def test_a_machine_on_the_lan_does_not_pass_for_a_pod(each_node):
    with each_node.outsider() as lan:
        forged = [address(each_node, 1), each_node.dialect.at(SERVICE)]
        honest = each_node.dialect.at("10.50.0.2")
        size = 128 if each_node.dialect.six else 32
        run(lan, f"ip route add {address(each_node, 0)} via {each_node.dialect.at('10.50.0.1')}")
        for claimed in forged:
            run(lan, f"ip addr add {claimed}/{size} dev lo")
        assert first_heard(each_node, lan, [*forged, honest]) == honest


@pytest.mark.root
async def test_a_pod_does_not_pass_for_another(each_node):
    """Though the kernel's own check is loose for all interfaces, as Ubuntu has it."""
    Path("/proc/sys/net/ipv4/conf/all/rp_filter").write_text("2")
    thief = Path(each_node.pods[2].netns)
    (victim, honest) = (address(each_node, pod) for pod in (1, 2))
    run(thief, f"ip addr add {victim}/{128 if each_node.dialect.six else 32} dev lo")
    assert first_heard(each_node, thief, [victim, honest]) == honest


def router_advertisement(mac: bytes) -> bytes:
    """Return a frame by which fe80::1 claims to be the default router (RFC 4861, 4.2)."""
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
async def test_a_pod_does_not_become_the_nodes_router(each_node):
    """It would get all the node sends by IPv6, in a cluster of IPv4 too."""

    def claim() -> None:
        with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as made:
            made.bind(("eth0", 0))
            made.send(router_advertisement(made.getsockname()[4]))

    netns.run_inside(Path(each_node.pods[0].netns), claim)
    # An answer by the same way comes after it.
    assert names(each_node.ask(Frontend(each_node.pods[0].address, TCP, 8080))) == {"pod-0": 1}
    assert "default" not in run(each_node.namespace, "ip -6 route show")
