"""Tests how nodes announce load balancer addresses on a LAN.

The same tests run in memory, and with real ARP and NDP packets between network namespaces.
"""

import asyncio
import contextlib
import socket
import subprocess
import uuid
from ipaddress import ip_interface
from pathlib import Path

import pytest

from edgekube.agent.network.services.address_announcer import announced_addresses
from edgekube.api.helpers.annotations import ANNOUNCED_BY_ANNOTATION
from edgekube.api.types import core_v1, meta_v1
from edgekube.host.network import netns, sysctl
from edgekube.host.network.neighbors import arp, ndp
from edgekube.host.network.neighbors.address_claims import PacketKind
from edgekube.host.network.neighbors.announce import AddressAnnouncer
from edgekube.host.network.neighbors.lan_interfaces import read_lans
from edgekube.host.network.neighbors.packet_socket import DualStackSocket, dual_stack_socket
from tests.support import waiting
from tests.support.memory_lan import MemoryLan
from tests.support.network.interfaces import wait_for_carrier
from tests.support.tasks import running

ADDRESS = "192.0.2.200"
ADDRESS6 = "2001:db8::200"


class MemoryTestbed:
    """An in-memory LAN with the same methods as `ArpTestbed`."""

    address = ADDRESS

    def __init__(self):
        self.lan = MemoryLan()
        self.sockets = {}

    def open_socket(self, name):
        self.sockets[name] = self.lan.add_socket(name)
        return self.sockets[name]

    async def owners(self, address):
        return self.lan.owners(address)

    def set_connected(self, name, *, connected):
        self.sockets[name].set_connected(connected=connected)

    def close(self):
        """Do nothing, because the in-memory LAN needs no cleanup."""


class ArpTestbed:
    """A bridge, two nodes and a client that sends ARP requests, each in its own namespace."""

    address = ADDRESS
    prefix = "192.0.2.{}/24"
    kind = arp.ETHERTYPE

    def __init__(self):
        self.tag = uuid.uuid4().hex[:6]
        self.macs = {}
        for number, name in enumerate(("switch", "one", "two", "client")):
            netns.create(self.path(name))
            if name == "switch":
                self.ip(name, "link add lan type bridge")
                self.ip(name, "link set lan up")
                continue
            self.ip("switch", f"link add {name} type veth peer name eth0 netns {self.path(name).name}")
            self.ip("switch", f"link set {name} master lan up")
            self.ip(name, f"addr add {self.prefix.format(number)} dev eth0")
            self.ip(name, "link set eth0 up")
            self._wait_for_carriers(name, is_present=True)
            shown = self.ip(name, "-o link show eth0").split()
            self.macs[bytes.fromhex(shown[shown.index("link/ether") + 1].replace(":", ""))] = name
        self.client_socket = netns.run_inside(self.path("client"), self._open_client_socket)

    def path(self, name):
        return Path(f"/run/netns/ekt-{self.tag}-{name}")

    def ip(self, name, line):
        command = ["ip", "-n", self.path(name).name, *line.split()]
        return subprocess.run(command, check=True, capture_output=True, text=True, timeout=20).stdout

    def _open_client_socket(self):
        sock = socket.socket(
            socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.htons(self.kind)
        )
        sock.bind(("eth0", self.kind))
        return sock

    def open_socket(self, name):
        return dual_stack_socket(self.path(name))

    def build_request(self, mac, address):
        return arp.build(arp.ArpPacket(arp.REQUEST, mac, "192.0.2.3", bytes(6), address), to=arp.BROADCAST)

    def parse_reply(self, frame, address):
        """Return the owner's MAC address if the frame is a reply for `address`, otherwise None."""
        packet = arp.parse(frame)
        is_reply = packet and packet.operation == arp.REPLY and packet.sender == address
        return packet.sender_mac if is_reply else None

    async def owners(self, address):
        """Send a request for the address and return the names of the nodes that reply."""
        loop = asyncio.get_running_loop()
        (mac,) = (mac for mac, name in self.macs.items() if name == "client")
        await loop.sock_sendall(self.client_socket, self.build_request(mac, address))
        owners = []
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.3):
                while True:
                    owner_mac = self.parse_reply(await loop.sock_recv(self.client_socket, 2048), address)
                    if owner_mac is not None:
                        owners.append(self.macs[owner_mac])
        return owners

    def set_connected(self, name, *, connected):
        self.ip("switch", f"link set {name} {'up' if connected else 'down'}")
        self._wait_for_carriers(name, is_present=connected)

    def _wait_for_carriers(self, name, *, is_present):
        wait_for_carrier(self.path(name), "eth0", is_present=is_present)
        wait_for_carrier(self.path("switch"), name, is_present=is_present)

    def close(self):
        self.client_socket.close()
        for name in ("one", "two", "client", "switch"):
            netns.remove(self.path(name))


class NdpTestbed(ArpTestbed):
    """The IPv6 testbed.

    The bridge uses MLD snooping, so it forwards multicast packets only to the members of the group.
    """

    address = ADDRESS6
    prefix = "2001:db8::{}/64 nodad"
    kind = ndp.ETHERTYPE

    def __init__(self):
        super().__init__()
        self.ip("switch", "link set lan type bridge mcast_snooping 1 mcast_querier 1")

    def build_request(self, mac, address):
        group = ndp.group_of(address)
        return ndp.build(ndp.NdpPacket(ndp.SOLICITATION, mac, "2001:db8::3", group, address))

    def parse_reply(self, frame, address):
        packet = ndp.parse(frame)
        is_advertisement = packet and packet.type == ndp.ADVERTISEMENT and packet.target == address
        # Unsolicited advertisements do not count as replies.
        return packet.mac if is_advertisement and packet.flags & ndp.SOLICITED else None


TESTBEDS = {"memory": MemoryTestbed, "arp": ArpTestbed, "ndp": NdpTestbed}
KERNEL_TESTBEDS = [pytest.param(name, marks=pytest.mark.root) for name in ("arp", "ndp")]


@pytest.fixture(params=["memory", *KERNEL_TESTBEDS])
async def testbed(request):
    instance = TESTBEDS[request.param]()
    instance.announcers = {name: AddressAnnouncer(instance.open_socket(name)) for name in ("one", "two")}
    tasks = [asyncio.ensure_future(announcer.run()) for announcer in instance.announcers.values()]
    await asyncio.sleep(0)
    yield instance
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    instance.close()


async def until(testbed, *names, seconds=20):
    """Wait until exactly the named nodes reply for the testbed's address."""

    async def has_owners():
        return await testbed.owners(testbed.address) == list(names)

    await waiting.until(has_owners, f"the owners are {names}", seconds=seconds, interval=0.05)


async def assert_owners_stay(testbed, *names, seconds):
    """Assert that only the named nodes reply for `seconds`, then wait until they all reply."""
    loop = asyncio.get_running_loop()
    end = loop.time() + seconds
    while loop.time() < end:
        assert set(await testbed.owners(testbed.address)) <= set(names)
        await asyncio.sleep(0.05)
    await until(testbed, *names)


async def test_node_answers_for_a_load_balancer_ip_only_after_a_conflict_check_and_until_it_is_unassigned(
    testbed,
):
    testbed.announcers["one"].set_addresses({testbed.address})
    assert await testbed.owners(testbed.address) == []
    await until(testbed, "one")
    testbed.announcers["one"].set_addresses(set())
    assert await testbed.owners(testbed.address) == []


async def test_starting_node_does_not_take_over_a_load_balancer_ip_that_another_node_announces(testbed):
    testbed.announcers["one"].set_addresses({testbed.address})
    await until(testbed, "one")
    testbed.announcers["two"].set_addresses({testbed.address})
    await assert_owners_stay(testbed, "one", seconds=3)


async def test_running_node_immediately_announces_a_newly_assigned_load_balancer_ip(testbed):
    testbed.announcers["one"].set_addresses({testbed.address})
    testbed.announcers["two"].set_addresses(set())
    await until(testbed, "one")
    testbed.announcers["two"].set_addresses({testbed.address})
    # The timeout is shorter than the time that probing for the address would take.
    await until(testbed, "two", seconds=2)


async def test_only_one_node_keeps_a_load_balancer_ip_when_two_nodes_announce_it(testbed):
    for announcer in testbed.announcers.values():
        announcer.set_addresses(set())
    testbed.set_connected("one", connected=False)
    for announcer in testbed.announcers.values():
        announcer.set_addresses({testbed.address})
    await asyncio.sleep(0.2)
    testbed.set_connected("one", connected=True)
    async with asyncio.timeout(20):
        while len(await testbed.owners(testbed.address)) != 1:
            await asyncio.sleep(0.05)


async def test_reconnected_node_stops_announcing_a_load_balancer_ip_that_another_node_took_over(testbed):
    testbed.announcers["one"].set_addresses({testbed.address})
    testbed.announcers["two"].set_addresses(set())
    await until(testbed, "one")
    testbed.set_connected("one", connected=False)
    testbed.announcers["two"].set_addresses({testbed.address})
    await until(testbed, "two")
    testbed.set_connected("one", connected=True)
    await until(testbed, "two")
    await assert_owners_stay(testbed, "two", seconds=1.5)


@pytest.mark.parametrize("kind", KERNEL_TESTBEDS)
async def test_announcing_a_load_balancer_ip_updates_its_mac_address_in_client_neighbor_caches(kind):
    """The announcement replaces the entry in the kernel's table without waiting for a timeout."""
    testbed = TESTBEDS[kind]()
    announcers = {name: AddressAnnouncer(testbed.open_socket(name)) for name in ("one", "two")}
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(announcer.run()) for announcer in announcers.values()]
        try:
            await asyncio.sleep(0)
            for announcer in announcers.values():
                announcer.set_addresses(set())
            await asyncio.sleep(0)
            for name in ("one", "two"):
                for other, announcer in announcers.items():
                    announcer.set_addresses({testbed.address} if other == name else set())
                # The client sends no later packet, so only an announcement can change its entry.
                if name == "one":
                    await asyncio.to_thread(ping, testbed)
                await until_client_resolves(testbed, name)
        finally:
            for task in tasks:
                task.cancel()
            testbed.close()


@pytest.mark.parametrize("kind", KERNEL_TESTBEDS)
async def test_node_with_two_interfaces_on_one_lan_answers_on_the_preferred_one_until_it_is_unplugged(kind):
    testbed = TESTBEDS[kind]()
    testbed.ip("switch", f"link add wifi type veth peer name wlan0 netns {testbed.path('one').name}")
    testbed.ip("switch", "link set wifi master lan up")
    testbed.ip("one", f"addr add {testbed.prefix.format(9)} dev wlan0 metric 600")
    testbed.ip("one", "link set wlan0 address 02:00:00:00:00:09 up")
    testbed.macs[bytes.fromhex("020000000009")] = "wifi"
    announcer = AddressAnnouncer(testbed.open_socket("one"))
    task = asyncio.ensure_future(announcer.run())
    try:
        wait_for_carrier(testbed.path("one"), "wlan0")
        wait_for_carrier(testbed.path("switch"), "wifi")
        announcer.set_addresses(set())
        announcer.set_addresses({testbed.address})
        await until(testbed, "one")
        await asyncio.to_thread(ping, testbed)
        await until_client_resolves(testbed, "one")
        testbed.set_connected("one", connected=False)
        # The client sends no request here, so only an announcement can update its table.
        await until_client_resolves(testbed, "wifi")
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        testbed.close()


@pytest.mark.parametrize("kind", KERNEL_TESTBEDS)
async def test_address_is_announced_only_on_its_subnet_and_returns_with_it(kind, monkeypatch):
    monkeypatch.setattr("edgekube.host.network.neighbors.packet_socket._INTERFACES_CACHE_SECONDS", 0)
    testbed = TESTBEDS[kind]()
    own = testbed.prefix.format(1).split()[0]
    subnet = str(ip_interface(own).network)

    def subnets():
        return netns.run_inside(testbed.path("one"), lambda: list(map(str, read_lans(ipv6=True).subnets)))

    announcer = AddressAnnouncer(testbed.open_socket("one"))
    announcer.set_addresses(set())
    announcer.set_addresses({testbed.address})
    try:
        async with running(announcer.run()):
            await until(testbed, "one")
            assert subnets() == [subnet]
            testbed.ip("one", "addr add 198.51.100.1/24 dev eth0")
            testbed.ip("one", "route add default dev eth0")
            testbed.ip("one", f"addr del {own} dev eth0")
            assert await testbed.owners(testbed.address) == []
            assert subnets() == ["198.51.100.0/24"]
            testbed.ip("one", f"addr add {testbed.prefix.format(1)} dev eth0")
            await until(testbed, "one")
    finally:
        testbed.close()


def ping(testbed):
    """Send a datagram so that the client's kernel resolves the address. No reply is expected."""

    def send():
        family = socket.AF_INET6 if ":" in testbed.address else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as sock:
            sock.sendto(b"x", (testbed.address, 9))

    netns.run_inside(testbed.path("client"), send)


async def until_client_resolves(testbed, name):
    """Wait until the client's neighbor table maps the testbed's address to the named interface."""
    (mac,) = (mac.hex(":") for mac, owner in testbed.macs.items() if owner == name)
    await waiting.until(
        lambda: f"lladdr {mac}" in testbed.ip("client", f"neigh show {testbed.address}"),
        f"the client has the MAC address of {name}",
        interval=0.02,
    )


class TestNdp:
    """Checks NDP packets against RFC 4861 and against the Linux kernel."""

    MAC = bytes.fromhex("020000000001")

    def test_ndp_probe_is_a_neighbor_solicitation_with_an_unspecified_source(self):
        frame = ndp.Ndp().broadcast(PacketKind.PROBE, ADDRESS6, self.MAC)
        assert frame[:6] == bytes.fromhex("3333ff000200")
        found = ndp.parse(frame)
        assert found == ndp.NdpPacket(
            ndp.SOLICITATION, self.MAC, ndp.UNSPECIFIED, "ff02::1:ff00:200", ADDRESS6
        )
        # A packet with an unspecified source has no source link-layer address option (section 4.3).
        assert len(frame) == 14 + 40 + 24

    def test_ndp_neighbor_advertisement_sets_the_override_flag(self):
        frame = ndp.Ndp().broadcast(PacketKind.ANNOUNCE, ADDRESS6, self.MAC)
        assert frame[:6] == bytes.fromhex("333300000001")
        assert ndp.parse(frame).flags == ndp.OVERRIDE
        assert frame[-8:] == bytes.fromhex("0201") + self.MAC

    def test_ndp_parser_rejects_corrupted_truncated_and_routed_packets(self):
        frame = ndp.Ndp().broadcast(PacketKind.ANNOUNCE, ADDRESS6, self.MAC)
        for offset, value in (
            (21, 254),
            (20, 17),
            (12, 8),
            (54, 133),
            (55, 1),
            (57, frame[57] ^ 1),
            (62, 0xFF),
        ):
            broken = bytearray(frame)
            broken[offset] = value
            assert ndp.parse(bytes(broken)) is None, offset
        for size in range(len(frame)):
            assert ndp.parse(frame[:size]) is None

    def test_reply_to_an_ndp_probe_is_sent_to_the_all_nodes_group(self):
        probe = ndp.Ndp().broadcast(PacketKind.PROBE, ADDRESS6, self.MAC)
        other = bytes.fromhex("020000000002")
        reply = ndp.parse(ndp.Ndp().parse(probe).answer(other))
        assert (reply.destination, reply.flags, reply.mac) == (ndp.ALL_NODES, ndp.OVERRIDE, other)

    @pytest.mark.root
    async def test_kernel_duplicate_address_detection_finds_an_announced_ipv6_address(self):
        """Another machine that configures the same address must detect that it is in use."""
        testbed = NdpTestbed()
        announcer = AddressAnnouncer(testbed.open_socket("one"))
        task = asyncio.ensure_future(announcer.run())
        try:
            await asyncio.sleep(0)
            announcer.set_addresses({ADDRESS6})
            await until(testbed, "one")
            # By default, the kernel accepts the address unless this process replies within one second.
            netns.run_inside(
                testbed.path("two"), lambda: sysctl.write("net/ipv6/conf/eth0/dad_transmits", "100")
            )
            testbed.ip("two", f"addr add {ADDRESS6}/64 dev eth0")
            async with asyncio.timeout(20):
                while "dadfailed" not in testbed.ip("two", "-6 addr show dev eth0"):
                    await asyncio.sleep(0.05)
            assert await testbed.owners(ADDRESS6) == ["one"]
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            testbed.close()


async def test_ipv4_and_ipv6_load_balancer_ips_are_each_announced_on_their_own_socket():
    ipv4_lan = MemoryLan()
    ipv6_lan = MemoryLan()
    announcer = AddressAnnouncer(DualStackSocket(ipv4_lan.add_socket("one"), ipv6_lan.add_socket("one")))
    task = asyncio.ensure_future(announcer.run())
    try:
        await asyncio.sleep(0)
        announcer.set_addresses(set())
        announcer.set_addresses({ADDRESS})
        while ipv4_lan.owners(ADDRESS) != ["one"]:
            await asyncio.sleep(0.001)
        assert ipv6_lan.owners(ADDRESS) == []
        announcer.set_addresses({ADDRESS, ADDRESS6})
        while ipv6_lan.owners(ADDRESS6) != ["one"]:
            await asyncio.sleep(0.001)
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
    assert ipv6_lan.owners(ADDRESS6) == []


def test_node_announces_its_assigned_ipv4_and_ipv6_load_balancer_ips():
    def service(*addresses, announced_by="here", kind="LoadBalancer"):
        ingress = tuple(core_v1.LoadBalancerIngress(ip=address) for address in addresses)
        return core_v1.Service(
            metadata=meta_v1.ObjectMeta(annotations={ANNOUNCED_BY_ANNOTATION: announced_by}),
            spec=core_v1.ServiceSpec(type=kind),
            status=core_v1.ServiceStatus(load_balancer=core_v1.LoadBalancerStatus(ingress=ingress)),
        )

    both = ("192.0.2.7", "2001:DB8:0::7", "")
    assert announced_addresses(service(*both), "here") == ("192.0.2.7", "2001:db8::7")
    assert announced_addresses(service(*both, announced_by="there"), "here") == ()
    assert announced_addresses(service(*both, kind="ClusterIP"), "here") == ()
