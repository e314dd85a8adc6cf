"""Sends and receives ARP and NDP frames on the LAN interfaces of a network namespace.

The module uses packet sockets. See packet(7), netdevice(7) and ipv6(7).
"""

import asyncio
import fcntl
import logging
import socket
import struct
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TypeVar

from pyroute2.netlink.rtnl import RTM_NEWLINK, RTMGRP_LINK

from edgekube.host.network import netns
from edgekube.host.network.neighbors.address_claims import AddressClaims, OutgoingPacket, PacketKind
from edgekube.host.network.neighbors.announce import NeighborSocket
from edgekube.host.network.neighbors.arp import Arp
from edgekube.host.network.neighbors.base import NeighborMessage, NeighborProtocol
from edgekube.host.network.neighbors.lan_interfaces import (
    POD_INTERFACE_PREFIX,
    LanInterfaces,
    mac_of,
    read_interfaces,
)
from edgekube.host.network.neighbors.ndp import Ndp
from edgekube.host.network.netlink.rtnetlink_socket import Message, RtnetlinkEvents
from edgekube.host.network.netlink.socket_filter import attach_filter

log = logging.getLogger(__name__)

T = TypeVar("T")

_OUTGOING = 4
_READ_BYTES = 2048
_MAX_FRAMES_PER_READ = 32
"""The number of frames to read at a time. Any host on the LAN can send frames faster than they are read."""
_SIOCGIFINDEX = 0x8933
_RUNNING = 0x40
_IFNAMSIZ = 16
_INTERFACES_CACHE_SECONDS = 1.0
"""The cache lifetime of the list of interfaces. It keeps a flood of requests from occupying the agent."""


class EthernetSocket:
    """A `NeighborSocket` for either ARP or NDP on all LAN interfaces of a network namespace.

    If `namespace` is None, it uses the namespace of the thread that calls `open`.
    """

    def __init__(self, protocol: NeighborProtocol, namespace: Path | None = None) -> None:
        self._protocol = protocol
        self._namespace = namespace
        self._socket: socket.socket | None = None
        self._claims = AddressClaims()
        self._on_conflict: Callable[[str], None] = lambda _address: None
        self._known: LanInterfaces | None = None
        self._known_until = 0.0
        self._last_used: dict[str, str] = {}
        """The preferred interface for each address at the time of its last packet."""

    def open(
        self, claims: AddressClaims, on_conflict: Callable[[str], None], on_link_change: Callable[[], None]
    ) -> None:
        """Start answering ARP or NDP requests on every LAN interface.

        Args:
            claims: Tracks which IP addresses this node currently holds.
            on_conflict: Called with an IP address when another machine uses the same address.
            on_link_change: Called when a network interface goes down or comes back up.
        """
        self._claims = claims
        self._on_conflict = on_conflict
        # Open the IPv6 socket first, because it fails on a kernel without IPv6.
        self._groups = (
            MulticastMemberships(self._run_in_namespace(_group_socket))
            if self._protocol.groups(["::1"])
            else None
        )
        self._socket = self._run_in_namespace(lambda: _packet_socket(self._protocol))

        def carrier_changed() -> None:
            self._known = None
            on_link_change()

        self._carriers = CarrierMonitor(carrier_changed, self._namespace)
        asyncio.get_running_loop().add_reader(self._socket.fileno(), self._readable)

    def close(self) -> None:
        """Stop listening for ARP or NDP frames, and close the sockets."""
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket.fileno())
            self._socket.close()
            self._carriers.close()
            if self._groups is not None:
                self._groups.close()
            self._socket = None

    def send(self, packet: OutgoingPacket) -> None:
        """Broadcast an ARP or NDP packet on the LAN of its address, if this machine is on that LAN."""
        address = packet.address
        interfaces = self._interfaces()
        if self._groups is not None:
            groups = self._protocol.groups(self._claims.addresses | {address})
            self._groups.set_groups(interfaces.macs, groups)
        preferred = interfaces.preferred(address)
        before = self._last_used.get(address)
        self._last_used = {each: used for each, used in self._last_used.items() if self._claims.is_held(each)}
        self._last_used[address] = preferred
        # If another interface has taken over without an interruption, clients must learn its MAC address.
        has_moved = before and preferred and before != preferred and self._claims.is_held(address)
        kind = PacketKind.ANNOUNCE if has_moved else packet.kind
        if preferred:
            self._send_frame(preferred, self._protocol.broadcast(kind, address, interfaces.macs[preferred]))

    def _interfaces(self) -> LanInterfaces:
        sock = self._socket
        assert sock is not None
        now = asyncio.get_running_loop().time()
        if self._known is None or now >= self._known_until:
            self._known = self._run_in_namespace(lambda: read_interfaces(sock, ipv6=self._groups is not None))
            self._known_until = now + _INTERFACES_CACHE_SECONDS
        return self._known

    def _run_in_namespace(self, work: Callable[[], T]) -> T:
        return work() if self._namespace is None else netns.run_inside(self._namespace, work)

    def _readable(self) -> None:
        assert self._socket is not None
        for _ in range(_MAX_FRAMES_PER_READ):
            try:
                frame, sender = self._socket.recvfrom(_READ_BYTES)
            except BlockingIOError:
                return
            except OSError as error:
                # An interface went down. The socket is still usable.
                log.debug("%s: %s", type(self._protocol).__name__, error)
                return
            name = sender[0]
            direction = sender[2]
            if direction != _OUTGOING and not name.startswith(POD_INTERFACE_PREFIX):
                message = self._protocol.parse(frame)
                if message is not None:
                    self._handle_message(name, message)

    def _handle_message(self, name: str, message: NeighborMessage) -> None:
        assert self._socket is not None
        conflicts = self._claims.addresses.intersection(message.addresses)
        is_requested = self._claims.is_held(message.requested)
        if not conflicts and not is_requested:
            return
        interfaces = self._interfaces()
        mac = mac_of(self._socket, name)
        # If two interfaces are on one LAN, each receives the frames that the other sends.
        if not mac or message.mac == mac or message.mac in interfaces.macs.values():
            return
        for address in conflicts:
            # A device in another VLAN cannot take the address from the clients of this one.
            if name == interfaces.preferred(address):
                self._on_conflict(address)
        if self._claims.is_held(message.requested) and name == interfaces.preferred(message.requested):
            self._send_frame(name, message.answer(mac))

    def _send_frame(self, name: str, frame: bytes) -> None:
        assert self._socket is not None
        try:
            self._socket.sendto(frame, (name, self._protocol.ethertype))
        except OSError as error:
            log.debug(
                "cannot send an %s frame on interface %s: %s", type(self._protocol).__name__, name, error
            )


class DualStackSocket:
    """A `NeighborSocket` that uses ARP for IPv4 addresses and NDP for IPv6 addresses.

    The NDP socket is opened only when the first packet for an IPv6 address is sent.
    """

    def __init__(self, ipv4: NeighborSocket, ipv6: NeighborSocket) -> None:
        self._ipv4 = ipv4
        self._ipv6 = ipv6
        self._open_ipv6: Callable[[], None] | None = None

    def open(
        self, claims: AddressClaims, on_conflict: Callable[[str], None], on_link_change: Callable[[], None]
    ) -> None:
        """Open the ARP socket, and save the arguments to open the NDP socket later.

        Args:
            claims: Tracks which IP addresses this node currently holds.
            on_conflict: Called with an IP address when another machine uses the same address.
            on_link_change: Called when a network interface goes down or comes back up.
        """
        self._ipv4.open(claims, on_conflict, on_link_change)
        self._open_ipv6 = lambda: self._ipv6.open(claims, on_conflict, on_link_change)

    def send(self, packet: OutgoingPacket) -> None:
        """Broadcast a packet with ARP or NDP, depending on the family of its address."""
        if ":" not in packet.address:
            self._ipv4.send(packet)
            return
        if self._open_ipv6 is not None:
            try:
                self._open_ipv6()
            except OSError as error:
                log.debug("cannot announce address %s: %s", packet.address, error)
                return
            self._open_ipv6 = None
        self._ipv6.send(packet)

    def close(self) -> None:
        """Close the ARP socket, and the NDP socket if it was opened."""
        self._ipv4.close()
        if self._open_ipv6 is None:
            self._ipv6.close()


def dual_stack_socket(namespace: Path | None = None) -> DualStackSocket:
    """Create a socket for ARP and NDP on the LAN interfaces of a network namespace."""
    return DualStackSocket(EthernetSocket(Arp(), namespace), EthernetSocket(Ndp(), namespace))


class MulticastMemberships:
    """Maintains memberships in IPv6 multicast groups.

    Without these memberships, switches and network interfaces drop neighbor solicitations.
    """

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        self._joined: set[tuple[int, str]] = set()

    def set_groups(self, names: Iterable[str], groups: Iterable[str]) -> None:
        """Join the multicast `groups` on the interfaces in `names`, and leave all other groups."""
        groups = tuple(groups)
        desired = {(index, group) for index in map(self._index, names) if index for group in groups}
        for option, members in (
            (socket.IPV6_LEAVE_GROUP, self._joined - desired),
            (socket.IPV6_JOIN_GROUP, desired - self._joined),
        ):
            for index, group in members:
                request = socket.inet_pton(socket.AF_INET6, group) + struct.pack("=i", index)
                try:
                    self._socket.setsockopt(socket.IPPROTO_IPV6, option, request)
                except OSError:
                    # The interface was removed or has no IPv6. The next call tries to join again.
                    desired.discard((index, group))
        self._joined = desired

    def close(self) -> None:
        """Leave all multicast groups by closing the socket."""
        self._socket.close()

    def _index(self, name: str) -> int:
        request = struct.pack("16si20x", name.encode(), 0)
        try:
            answer = fcntl.ioctl(self._socket.fileno(), _SIOCGIFINDEX, request)
        except OSError:
            return 0
        return int(struct.unpack_from("=i", answer, _IFNAMSIZ)[0])


class CarrierMonitor:
    """Calls `on_link_change()` when a LAN interface loses or regains its carrier signal."""

    def __init__(self, on_link_change: Callable[[], None], namespace: Path | None) -> None:
        self._on_link_change = on_link_change
        self._up: dict[str, bool] = {}

        def subscribed() -> RtnetlinkEvents:
            return RtnetlinkEvents(RTMGRP_LINK, self._handle)

        self._events = subscribed() if namespace is None else netns.run_inside(namespace, subscribed)
        self._events.start()

    def close(self) -> None:
        """Stop watching the carrier state of the LAN interfaces."""
        self._events.close()

    def _handle(self, message: Message | None) -> None:
        if message is None:
            # Some notifications were lost, so an interface may have changed.
            self._on_link_change()
        elif message["header"]["type"] == RTM_NEWLINK:
            name = message.get_attr("IFLA_IFNAME") or ""
            up = bool(message["flags"] & _RUNNING)
            was_up = self._up.get(name, True)
            self._up[name] = up
            if up != was_up and not name.startswith(POD_INTERFACE_PREFIX):
                self._on_link_change()


def _packet_socket(protocol: NeighborProtocol) -> socket.socket:
    kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC
    sock = socket.socket(socket.AF_PACKET, kind, socket.htons(protocol.ethertype))
    if protocol.filter:
        attach_filter(sock, protocol.filter)
    return sock


def _group_socket() -> socket.socket:
    return socket.socket(socket.AF_INET6, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC)
