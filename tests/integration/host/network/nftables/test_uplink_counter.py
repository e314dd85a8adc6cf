"""Tests for the kernel counters of bytes that cross the router, which count against the data budget."""

import asyncio
import socket
import subprocess

import pytest

from edgekube.agent.app.network import bytes_beyond_lan
from edgekube.host.network.nftables import uplink_counter

pytestmark = [pytest.mark.root, pytest.mark.usefixtures("namespace")]
LAN = """link add lan0 address 02:00:00:00:00:01 type veth peer name router
link set lan0 up
link set router up
address add 192.168.1.10/24 dev lan0
address add fd00:1::10/64 dev lan0 nodad
route add default via 192.168.1.1
route add default via fd00:1::1
"""


def counted(interface="lan0", proxies=()):
    return asyncio.run(bytes_beyond_lan(interface, pod_cidrs=["10.244.0.0/16"], proxies=proxies))


def send(*hosts):
    for host in hosts:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as udp:
            udp.sendto(bytes(1000), (host, 9))


def receive(*hosts, port=9):
    """Inject one TCP packet of 140 bytes from a port of each IPv6 host."""
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as raw_socket:
        for host in hosts:
            addresses = b"".join(socket.inet_pton(socket.AF_INET6, each) for each in (host, "fd00:1::99"))
            packet = bytes.fromhex("6000000000640640") + addresses + port.to_bytes(2) + bytes(98)
            raw_socket.sendto(packet, ("router", 0x86DD, 0, 0, bytes.fromhex("020000000001")))


def test_internet_usage_counter_counts_only_traffic_that_leaves_the_lan():
    subprocess.run(["ip", "-batch", "-"], input=LAN, text=True, check=True)
    assert (counted(), counted("lo"), counted("gone0")) == ({"ip": 0, "ip6": 0}, {}, {})
    send("192.168.1.20", "10.244.2.5", "224.0.0.251", "fd00:1::20", "192.0.2.1", "2001:db8::1")
    receive("fd00:1::20", "2001:db8::1")
    assert any(counted() == {"ip": 1028, "ip6": 1048 + 140} for _ in range(1000))

    subprocess.run(["ip", "address", "add", "192.0.2.10/24", "dev", "lan0"], check=True)
    subprocess.run(["nft", "flush", "table", "ip6", uplink_counter.TABLE], check=True)
    counted()
    send("192.0.2.1", "2001:db8::1")
    assert counted() == {"ip": 0, "ip6": 1048}
    uplink_counter.clear()
    assert not subprocess.check_output(["nft", "list", "tables"])


def test_traffic_with_a_proxy_counts_once_even_on_the_lan():
    subprocess.run(["ip", "-batch", "-"], input=LAN, text=True, check=True)
    proxies = [("192.168.1.20", 3128), ("192.0.2.1", 3128), ("fd00:1::20", 3128)]
    counted(proxies=proxies)
    for endpoint in (*proxies[:2], ("192.168.1.20", 80), ("192.168.1.21", 3128)):
        with socket.socket() as tcp:
            tcp.settimeout(0)
            tcp.connect_ex(endpoint)  # This sends a SYN of 60 bytes.
    receive("fd00:1::20", port=80)
    receive("fd00:1::21", "fd00:1::20", port=3128)
    assert any(counted(proxies=proxies) == {"ip": 2 * 60, "ip6": 140} for _ in range(1000))
