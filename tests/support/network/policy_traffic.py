"""Tests NetworkPolicy rules with traffic between three pods and two external clients.

`Kernel` and `Kernel6` send real IPv4 and IPv6 packets. `InMemoryTraffic` evaluates the rules without sending
any.
"""

import asyncio
import socket
import struct
import subprocess
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network, IPv6Address
from pathlib import Path

from edgekube.host.network import netns
from edgekube.host.network.base import Transport
from edgekube.host.network.nftables.policy_rules import NftablesPolicyRules
from edgekube.host.network.pods.linux import LinuxPodNetwork
from edgekube.host.network.policy import DesiredPolicies
from edgekube.testing.network_policy import MemoryPolicyRules
from tests.support.network.interfaces import skip_duplicate_address_detection, wait_for_carrier
from tests.support.network.node_namespace import ADDRESSING, TCP, Node, Servers, node_in

SCTP = Transport.SCTP
A = "10.244.1.2"
B = "10.244.1.3"
C = "10.244.1.4"
NEAR = "192.0.2.7"
FAR = "192.0.2.200"
"""The address of the second external client. `NEAR` is the first."""
WEB = 8080
ADMIN = 9090
RESPONSE_TIMEOUT_SECONDS = 10.0
"""The time to wait for a response that should arrive."""
NO_RESPONSE_WAIT_SECONDS = 0.4
"""The time to wait for a response that should not arrive."""
PREFIX = "fd00:244:0:1::"
"""The IPv6 prefix of the pods and the external clients. An IPv4 address forms the last four bytes."""


class Kernel:
    """Sends real IPv4 packets between a node's pods and an external network namespace."""

    def __init__(self, node, outside):
        self.rules = NftablesPolicyRules()
        self.node = node
        self.topology = {pod.address: Path(pod.netns) for pod in node.pods}
        self.topology |= {NEAR: outside, FAR: outside}

    async def reaches(self, source, target, transport=TCP, port=WEB, *, expected=True):
        where = self.topology[source]
        wait = RESPONSE_TIMEOUT_SECONDS if expected else NO_RESPONSE_WAIT_SECONDS
        if transport is SCTP:
            return await asyncio.to_thread(self._sctp, source, target, port, wait)

        def ask():
            return netns.run_inside(where, lambda: _ask(source, target, transport, port, wait))

        return await asyncio.to_thread(ask)

    def send(self, sender, source, target):
        """Send a datagram from `sender` with the source address `source`, and return whether it arrived."""
        kind = (socket.AF_INET, socket.SOCK_RAW)
        inbox = netns.run_inside(self.topology[target], lambda: socket.socket(*kind, socket.IPPROTO_UDP))
        outbox = netns.run_inside(self.topology[sender], lambda: socket.socket(*kind, socket.IPPROTO_RAW))
        with closing(inbox), closing(outbox):
            inbox.settimeout(RESPONSE_TIMEOUT_SECONDS if sender == source else NO_RESPONSE_WAIT_SECONDS)
            ends = socket.inet_aton(source) + socket.inet_aton(target)
            header = struct.pack("!BBHHHBBH", 0x45, 0, 0, 0, 0, 64, socket.IPPROTO_UDP, 0)
            outbox.sendto(header + ends + struct.pack("!HHHH", 7, 7, 8, 0), (target, 0))
            try:
                return bool(inbox.recv(100))
            except TimeoutError:
                return False

    def _sctp(self, source, target, port, wait):
        """Send an SCTP packet through a raw socket, because the kernel may not support SCTP."""
        inbox, outbox = (
            netns.run_inside(self.topology[name], lambda: socket.socket(socket.AF_INET, socket.SOCK_RAW, 132))
            for name in (target, source)
        )
        with closing(inbox), closing(outbox):
            inbox.bind((target, 0))
            inbox.settimeout(wait)
            outbox.bind((source, 0))
            outbox.sendto(init_chunk(port), (target, 0))
            try:
                return struct.unpack_from("!H", inbox.recv(100), 22)[0] == port
            except TimeoutError:
                return False


def init_chunk(port):
    """Return an SCTP INIT packet. Connection tracking accepts no other packet for a new association."""
    chunk = struct.pack("!BBHIIHHI", 1, 0, 20, 7, 65535, 1, 1, 7)
    header = struct.pack("!HHI", 5555, port, 0)
    return header + struct.pack("<I", _crc32c(header + bytes(4) + chunk)) + chunk


def _crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def _ask(source, target, transport, port, wait):
    if transport is None:
        return _ping(source, target, wait)
    kind = socket.SOCK_STREAM if transport is TCP else socket.SOCK_DGRAM
    with closing(socket.socket(socket.AF_INET, kind)) as client:
        client.settimeout(wait)
        client.bind((source, 0))
        try:
            client.connect((target, port))
            client.send(b"?")
            return bool(client.recv(100))
        except TimeoutError:
            return False


def _ping(source, target, wait):
    with closing(socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP)) as client:
        client.settimeout(wait)
        client.bind((source, 0))
        body = struct.pack("!BBHHH", 8, 0, 0xF7FF - 5, 0, 5)
        client.sendto(body, (target, 0))
        try:
            while client.recv(100)[20] != 0:
                pass
        except TimeoutError:
            return False
        return True


class InMemoryTraffic:
    """Offers the same interface as `Kernel`, but evaluates the rules in memory."""

    def __init__(self):
        self.rules = MemoryPolicyRules()

    async def reaches(self, source, target, transport=TCP, port=WEB, *, expected=True):
        del expected
        return self.rules.allows(source, target, transport, port)


def run(where, *commands):
    for command in commands:
        netns.run_inside(
            where, lambda command=command: subprocess.run(command.split(), check=True, timeout=10)
        )


def six(address):
    """Return the IPv6 address or CIDR that corresponds to an IPv4 one."""
    if "/" in address:
        network = IPv4Network(address)
        return f"{six(str(network.network_address))}/{96 + network.prefixlen}"
    return str(IPv6Address(int(IPv6Address(PREFIX)) + int(IPv4Address(address))))


def policies_as_ipv6(desired):
    """Return the same policies with every IPv4 address translated to IPv6."""
    return DesiredPolicies(
        isolated={pod._replace(address=six(pod.address)): names for pod, names in desired.isolated.items()},
        policies={
            policy: tuple(replace(grant, cidrs=tuple(map(six, grant.cidrs))) for grant in grants)
            for policy, grants in desired.policies.items()
        },
        addresses={name: frozenset(map(six, members)) for name, members in desired.addresses.items()},
        port_sets={
            name: frozenset(entry._replace(address=six(entry.address)) for entry in members)
            for name, members in desired.port_sets.items()
        },
        descriptions=desired.descriptions,
    )


class Rules6(NftablesPolicyRules):
    """Policy rules that accept IPv4 addresses and enforce them for the corresponding IPv6 addresses."""

    async def replace(self, desired):
        await super().replace(policies_as_ipv6(desired))

    async def change(self, desired):
        await super().change(policies_as_ipv6(desired))


class Kernel6:
    """Sends real IPv6 packets between a node's pods and an external network namespace."""

    def __init__(self, node, outside):
        self.rules = Rules6()
        self.node = node
        self.topology = {pod.address: Path(pod.netns) for pod in node.pods}
        self.topology |= {NEAR: outside, FAR: outside}

    async def reaches(self, source, target, transport=TCP, port=WEB, *, expected=True):
        wait = RESPONSE_TIMEOUT_SECONDS if expected else NO_RESPONSE_WAIT_SECONDS
        kinds = {
            TCP: (socket.SOCK_STREAM,),
            Transport.UDP: (socket.SOCK_DGRAM,),
            SCTP: (socket.SOCK_RAW, 132),
        }
        kind = kinds.get(transport, (socket.SOCK_RAW, socket.IPPROTO_ICMPV6))

        def open_socket(where):
            opened = netns.run_inside(self.topology[where], lambda: socket.socket(socket.AF_INET6, *kind))
            # Several probes may wait on the same port at once for packets that should not arrive.
            opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            opened.settimeout(wait)
            return opened

        def probe():
            with closing(open_socket(target)) as inbox, closing(open_socket(source)) as outbox:
                inbox.bind((six(target), port if kind[0] != socket.SOCK_RAW else 0))
                outbox.bind((six(source), 0))
                try:
                    return arrives(inbox, outbox, six(target), transport, port)
                except TimeoutError:
                    return False

        return await asyncio.to_thread(probe)


def arrives(inbox, outbox, target, transport, port):
    if transport is TCP:
        inbox.listen(5)
        outbox.connect((target, port))
        return True
    if transport is Transport.UDP:
        outbox.sendto(b"?", (target, port))
        return inbox.recv(100) == b"?"
    if transport is SCTP:
        outbox.sendto(init_chunk(port), (target, 0))
        return struct.unpack_from("!H", inbox.recv(100), 2)[0] == port
    outbox.sendto(struct.pack("!BBHHH", 128, 0, 0, 0, 5), (target, 0))
    while outbox.recv(100)[0] != 129:
        pass
    return True


def plug(namespace, outside, *, addresses, gateway, pods):
    """Connect an external network namespace to the node with a veth pair."""
    run(namespace, f"ip link add wan0 type veth peer name wan0 netns {outside.name}")
    for where in (namespace, outside):
        skip_duplicate_address_detection(where, "wan0")
    run(namespace, f"ip addr add {gateway} dev wan0 nodad", "ip link set wan0 up")
    run(outside, "ip link set lo up", *(f"ip addr add {address} dev wan0 nodad" for address in addresses))
    run(outside, "ip link set wan0 up", f"ip route add {pods} via {gateway.split('/')[0]}")
    for where in (namespace, outside):
        wait_for_carrier(where, "wan0")


@asynccontextmanager
async def kernel_of(namespace, tmp_path):
    """Create a node and its external clients, and yield a `Kernel` for them."""
    outside = Path(f"{namespace}-o")
    netns.create(outside)
    async with node_in(namespace, tmp_path) as node:
        clients = (f"{NEAR}/24", f"{FAR}/24")
        plug(namespace, outside, addresses=clients, gateway="192.0.2.1/24", pods="10.244.0.0/16")
        node.servers.start(Path(node.pods[0].netns), "a", port=ADMIN)
        node.servers.start(outside, "outside", port=WEB)
        kernel = Kernel(node, outside)
        yield kernel
        kernel.rules.close()


@asynccontextmanager
async def kernel6_of(namespace, tmp_path):
    """Create a dual-stack node and its external clients, and yield a `Kernel6` for them."""
    outside = Path(f"{namespace}-o")
    netns.create(outside)
    addressing = replace(ADDRESSING, pod_cidr6=f"{PREFIX}/64", cluster_cidr6="fd00:244::/48")
    network = LinuxPodNetwork(addressing, tmp_path, prefix=f"{namespace.name}-")
    await network.prepare()
    pods = [await network.attach(f"uid-{number}", f"pod-{number}", sysctls={}) for number in range(3)]
    assert [pod.secondary_address for pod in pods] == [six(pod.address) for pod in pods]
    clients = tuple(f"{six(address)}/120" for address in (NEAR, FAR))
    plug(
        namespace,
        outside,
        addresses=clients,
        gateway=f"{six('192.0.2.1')}/120",
        pods=f"{six('10.244.1.0')}/120",
    )
    kernel = Kernel6(Node(network, None, namespace, pods, Servers()), outside)
    yield kernel
    kernel.rules.close()
    network.close()
