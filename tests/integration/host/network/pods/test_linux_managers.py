"""Tests that a pod cannot configure its node through a network manager that uses the pod's interface."""

import asyncio
import errno
import json
import socket
import struct
import subprocess
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from edgekube.host.network import netns
from edgekube.host.network.base import Attachment
from edgekube.host.network.netlink.messages import NetlinkError
from edgekube.host.network.pods import destination_filter, linux
from edgekube.lib.problems import Problems
from tests.support.network.node_namespace import linux6

pytestmark = pytest.mark.root

ETH_P_IP = 0x0800
ECHO_REQUEST = 128
ROUTER_ADVERTISEMENT = 134


def shell(line: str) -> str:
    return subprocess.run(["sh", "-c", line], check=True, capture_output=True, text=True, timeout=20).stdout


@pytest.fixture
async def network(namespace, tmp_path) -> AsyncIterator[linux.LinuxPodNetwork]:
    with closing(linux6(namespace, tmp_path)) as created:
        await created.prepare()
        yield created


@pytest.fixture
async def pod(network) -> Attachment:
    await network.attach("first", "first", sysctls={})
    return await network.attach("uid", "web", sysctls={})


def receives_dhcp_request(pod: Attachment) -> bool:
    """Broadcast a request from a packet socket, as DHCP clients do, and return whether the pod gets it."""

    def datagram(destination: str) -> bytes:
        addresses = bytes(4) + socket.inet_aton(destination)
        header = struct.pack(">BBHHHBBH", 0x45, 0, 28, 0, 0, 64, socket.IPPROTO_UDP, 0) + addresses
        return header + struct.pack(">HHHH", 68, 67, 8, 0)

    def open_packet_socket() -> socket.socket:
        return socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ETH_P_IP))

    request = datagram("255.255.255.255")
    with netns.run_inside(Path(pod.netns), open_packet_socket) as server, open_packet_socket() as client:
        server.settimeout(20)
        target = (pod.interface, ETH_P_IP, 0, 0, b"\xff" * 6)
        with suppress(OSError):
            client.sendto(request, target)
        client.sendto(datagram(pod.address), target)
        return server.recv(100) == request


async def test_pod_receives_no_dhcp_request_of_the_node(network, pod):
    assert not receives_dhcp_request(pod)
    shell(f"tc filter del dev {pod.interface} egress")
    assert receives_dhcp_request(pod)
    await network.set_peers({})
    assert not receives_dhcp_request(pod)
    shell(f"ip link del {pod.interface}")
    await network.set_peers({})
    assert not receives_dhcp_request(pod)


async def test_programs_on_the_node_receive_no_router_advertisement_from_a_pod(network, pod):
    shell(f"ip -netns {Path(pod.netns).name} address add fe80::99/64 dev eth0 nodad")

    def advertise() -> None:
        index = socket.if_nametoindex("eth0")
        for kind, source in ((ROUTER_ADVERTISEMENT, "fe80::99"), (ECHO_REQUEST, pod.secondary_address)):
            with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as router:
                router.bind((source, 0, 0, index))
                router.sendto(bytes([kind]) + bytes(15), ("ff02::1", 0, 0, index))

    def receives_advertisement() -> bool:
        with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as manager:
            manager.settimeout(20)
            netns.run_inside(Path(pod.netns), advertise)
            kinds = (manager.recv(100)[0] for _ in range(20))
            first = next(kind for kind in kinds if kind in {ROUTER_ADVERTISEMENT, ECHO_REQUEST})
            return first == ROUTER_ADVERTISEMENT

    assert not receives_advertisement()
    shell("nft flush ruleset")
    assert receives_advertisement()
    await network.restore()
    assert not receives_advertisement()


async def test_route_of_a_manager_is_removed_and_its_address_is_reported(network, pod, monkeypatch):
    problems = Problems()
    monkeypatch.setattr(linux, "current_problems", lambda: problems)
    await network.set_peers({})
    assert not problems.current
    # Some managers do this when no DHCP server responds.
    address = f"169.254.7.7/16 dev {pod.interface}"
    shell(f"ip address add {address} && ip route add default dev {pod.interface} metric 1005")
    shell(f"ip -6 route add default via fe80::99 dev {pod.interface} proto ra")
    await network.set_peers({})
    assert shell("ip route show default; ip -6 route show default") == ""
    (problem,) = problems.current
    assert problem.reason == "NetworkManagerInterferes"
    assert f"169.254.7.7 to {pod.interface}" in problem.message
    shell(f"ip address del {address}")
    await network.set_peers({})
    assert not problems.current


async def test_pod_interface_is_ignored_by_avahi_and_by_the_mac_address_policy_of_udev(pod):
    for name in (pod.interface, "ek0"):
        (link,) = json.loads(shell(f"ip -json link show {name}"))
        assert "MULTICAST" not in link["flags"]
    # udev replaces only random addresses (type 1). Type 3 means that a program has set the address.
    read = f"mount -t sysfs sysfs /sys && cat /sys/class/net/{pod.interface}/addr_assign_type"
    assert shell(f"unshare --mount sh -c '{read}'") == "3\n"


async def test_lease_from_a_pod_is_reported_with_the_modules_that_would_prevent_it(network, monkeypatch):
    problems = Problems()
    monkeypatch.setattr(linux, "current_problems", lambda: problems)
    missing = AsyncMock(side_effect=NetlinkError("add filter", errno.ENOENT))
    monkeypatch.setattr(destination_filter, "add", missing)
    pod = await network.attach("uid", "web", sysctls={})
    await network.set_peers({})
    assert not problems.current
    # The pod chooses the address, so it can be one of the pod network.
    shell(f"ip address add 10.244.9.9/32 dev {pod.interface} valid_lft 600 preferred_lft 600")
    await network.set_peers({})
    (problem,) = problems.current
    assert "cls_bpf" in problem.message


@pytest.mark.parametrize("has_filters", [True, False])
async def test_route_of_the_owner_is_kept_and_reported_if_it_cannot_work(network, monkeypatch, has_filters):
    problems = Problems()
    monkeypatch.setattr(linux, "current_problems", lambda: problems)
    if not has_filters:
        missing = AsyncMock(side_effect=NetlinkError("add filter", errno.ENOENT))
        monkeypatch.setattr(destination_filter, "add", missing)
    pod = await network.attach("uid", "web", sysctls={})
    route = f"192.168.9.0/24 via {pod.addresses[0]} dev {pod.interface}"
    shell(f"ip route add {route} && ip route add 192.168.8.0/24 dev {pod.interface} proto dhcp")
    await network.set_peers({})
    assert shell("ip route show root 192.168.0.0/16").strip() == route
    reported = [(each.reason, "192.168.9.0/24" in each.message) for each in problems.current]
    assert reported == [("RouteThroughPod", True)] * has_filters
    await network.changed()
    shell(f"ip route del {route}")
    await asyncio.wait_for(network.changed(), 20)
    await network.set_peers({})
    assert not problems.current


async def test_routes_that_come_with_an_address_are_removed_whatever_their_protocol(network, pod):
    shell(f"ip address add 10.9.9.9/32 dev {pod.interface} && ip route add 0.0.0.0/1 dev {pod.interface}")
    await network.set_peers({})
    assert shell("ip route show 0.0.0.0/1") == ""


async def test_fallback_routes_that_dhcpcd_would_restore_at_once_are_kept(network, pod, monkeypatch):
    problems = Problems()
    monkeypatch.setattr(linux, "current_problems", lambda: problems)
    # These are the address and the routes that dhcpcd 10.1 adds in manager mode.
    shell(f"ip address add 169.254.7.7/16 dev {pod.interface} noprefixroute")
    for route in ("169.254.0.0/16 metric 1003", "default metric 1001003"):
        shell(f"ip route add {route} dev {pod.interface} src 169.254.7.7")
    expected = shell("ip route")
    shell(f"ip route add default dev {pod.interface}")
    await network.set_peers({})
    assert shell("ip route") == expected
    assert [each.reason for each in problems.current] == ["NetworkManagerInterferes"]
