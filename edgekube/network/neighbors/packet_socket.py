"""ARP and NDP on the LANs of a network namespace, by packet sockets (packet(7), netdevice(7), ipv6(7))."""

import asyncio
import contextlib
import ctypes
import fcntl
import logging
import socket
import struct
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import TypeVar

from pyroute2.netlink.rtnl import RTM_NEWLINK, RTMGRP_LINK

from edgekube.network import netns
from edgekube.network.neighbors.address_claims import AddressClaims, OutgoingPacket
from edgekube.network.neighbors.announce import NeighbourSocket
from edgekube.network.neighbors.arp import Arp
from edgekube.network.neighbors.base import NeighbourMessage, NeighbourProtocol
from edgekube.network.neighbors.ndp import Ndp
from edgekube.network.netlink.rtnetlink_socket import Message, RtnetlinkEvents
from edgekube.network.netlink.socket_filter import attach_filter

log = logging.getLogger(__name__)

T = TypeVar("T")

OURS = "ek"
"""Prefix of the pod network's interfaces, where nothing is announced."""
_OUTGOING = 4
_READ = 2048
_BATCH = 32
"""Frames taken at a time: anybody on the LAN can send them faster than they are read."""
_SIOCGIFCONF = 0x8912
_SIOCGIFHWADDR = 0x8927
_SIOCGIFINDEX = 0x8933
_LOWER_UP = 1 << 16
_NAME = 16
_ETHERNET = 1
_ROOM = 40 * 256
_IFREQ = "16s24x"
_INTERFACES6 = Path("/proc/thread-self/net/if_inet6")


class EthernetSocket:
    """All LANs, in one Tongue; without a path those of the thread that opens it."""

    def __init__(self, protocol: NeighbourProtocol, namespace: Path | None = None) -> None:
        self._protocol = protocol
        self._namespace = namespace
        self._socket: socket.socket | None = None
        self._claims = AddressClaims()
        self._heard: Callable[[str], None] = lambda _address: None

    def open(self, claims: AddressClaims, heard: Callable[[str], None], back: Callable[[], None]) -> None:
        """Listen on every interface."""
        self._claims = claims
        self._heard = heard
        # First what a kernel may not have.
        self._groups = (
            MulticastMemberships(self._inside(_group_socket)) if self._protocol.groups(["::1"]) else None
        )
        self._socket = self._inside(lambda: _packet_socket(self._protocol))
        self._carriers = CarrierMonitor(back, self._namespace)
        asyncio.get_running_loop().add_reader(self._socket.fileno(), self._readable)

    def close(self) -> None:
        """Listen no more."""
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket.fileno())
            self._socket.close()
            self._carriers.close()
            if self._groups is not None:
                self._groups.close()
            self._socket = None

    def send(self, packet: OutgoingPacket) -> None:
        """Broadcast on every LAN."""
        assert self._socket is not None
        names = [name for name in self._interfaces(self._socket) if not name.startswith(OURS)]
        if self._groups is not None:
            self._groups.follow(names, self._protocol.groups(self._claims.addresses | {packet.address}))
        for name in names:
            if mac := _mac(self._socket, name):
                self._put(name, self._protocol.broadcast(packet.kind, packet.address, mac))

    def _interfaces(self, made: socket.socket) -> Sequence[str]:
        return _interfaces(made) if self._groups is None else self._inside(_interfaces6)

    def _inside(self, work: Callable[[], T]) -> T:
        return work() if self._namespace is None else netns.run_inside(self._namespace, work)

    def _readable(self) -> None:
        assert self._socket is not None
        for _ in range(_BATCH):
            try:
                frame, where = self._socket.recvfrom(_READ)
            except BlockingIOError:
                return
            except OSError as error:
                # An interface went down; the socket lives on.
                log.debug("%s: %s", type(self._protocol).__name__, error)
                return
            name = where[0]
            direction = where[2]
            if direction != _OUTGOING and not name.startswith(OURS):
                message = self._protocol.parse(frame)
                if message is not None:
                    self._take(name, message)

    def _take(self, name: str, message: NeighbourMessage) -> None:
        assert self._socket is not None
        mac = _mac(self._socket, name)
        if not mac or message.mac == mac:
            return
        for address in message.addresses:
            self._heard(address)
        if message.requested and self._claims.is_held(message.requested):
            self._put(name, message.answer(mac))

    def _put(self, name: str, frame: bytes) -> None:
        assert self._socket is not None
        try:
            self._socket.sendto(frame, (name, self._protocol.ethertype))
        except OSError as error:
            log.debug("%s on %s: %s", type(self._protocol).__name__, name, error)


class DualStackSocket:
    """Both protocols on the LANs; NDP's socket is opened with the first IPv6 address."""

    def __init__(self, four: NeighbourSocket, six: NeighbourSocket) -> None:
        self._four = four
        self._six = six
        self._open_six: Callable[[], None] | None = None

    def open(self, claims: AddressClaims, heard: Callable[[str], None], back: Callable[[], None]) -> None:
        """Listen."""
        self._four.open(claims, heard, back)
        self._open_six = lambda: self._six.open(claims, heard, back)

    def send(self, packet: OutgoingPacket) -> None:
        """Broadcast by the protocol of the address's family."""
        if ":" not in packet.address:
            self._four.send(packet)
            return
        if self._open_six is not None:
            try:
                self._open_six()
            except OSError as error:
                log.debug("%s is not announced: %s", packet.address, error)
                return
            self._open_six = None
        self._six.send(packet)

    def close(self) -> None:
        """Listen no more."""
        self._four.close()
        if self._open_six is None:
            self._six.close()


def dual_stack_socket(namespace: Path | None = None) -> DualStackSocket:
    """Return a socket for ARP and NDP on the LANs of a namespace."""
    return DualStackSocket(EthernetSocket(Arp(), namespace), EthernetSocket(Ndp(), namespace))


class MulticastMemberships:
    """Memberships in multicast groups, without which switches and interfaces drop neighbour solicitations."""

    def __init__(self, made: socket.socket) -> None:
        self._socket = made
        self._joined: set[tuple[int, str]] = set()

    def follow(self, names: Iterable[str], groups: Iterable[str]) -> None:
        """Be in these groups by these interfaces, and in no others."""
        groups = tuple(groups)
        wanted = {(index, group) for index in map(self._index, names) if index for group in groups}
        for option, members in (
            (socket.IPV6_LEAVE_GROUP, self._joined - wanted),
            (socket.IPV6_JOIN_GROUP, wanted - self._joined),
        ):
            for index, group in members:
                request = socket.inet_pton(socket.AF_INET6, group) + struct.pack("=i", index)
                # Left already with its interface, or no IPv6 there.
                with contextlib.suppress(OSError):
                    self._socket.setsockopt(socket.IPPROTO_IPV6, option, request)
        self._joined = wanted

    def close(self) -> None:
        """Leave them all."""
        self._socket.close()

    def _index(self, name: str) -> int:
        request = struct.pack("16si20x", name.encode(), 0)
        try:
            answer = fcntl.ioctl(self._socket.fileno(), _SIOCGIFINDEX, request)
        except OSError:
            return 0
        return int(struct.unpack_from("=i", answer, _NAME)[0])


class CarrierMonitor:
    """Calls `back()` when a LAN's cable is plugged in again."""

    def __init__(self, back: Callable[[], None], namespace: Path | None) -> None:
        self._back = back
        self._up: dict[str, bool] = {}

        def subscribed() -> RtnetlinkEvents:
            return RtnetlinkEvents(RTMGRP_LINK, self._handle)

        self._events = subscribed() if namespace is None else netns.run_inside(namespace, subscribed)
        self._events.start()

    def close(self) -> None:
        """Stop listening."""
        self._events.close()

    def _handle(self, message: Message | None) -> None:
        if message is None:
            # Some notifications were lost: one of them may have been it.
            self._back()
        elif message["header"]["type"] == RTM_NEWLINK:
            name = message.get_attr("IFLA_IFNAME") or ""
            up = bool(message["flags"] & _LOWER_UP)
            was_up = self._up.get(name, True)
            self._up[name] = up
            if up and not was_up and not name.startswith(OURS):
                self._back()


def _packet_socket(protocol: NeighbourProtocol) -> socket.socket:
    kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC
    made = socket.socket(socket.AF_PACKET, kind, socket.htons(protocol.ethertype))
    if protocol.filter:
        attach_filter(made, protocol.filter)
    return made


def _group_socket() -> socket.socket:
    return socket.socket(socket.AF_INET6, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC)


def _interfaces6() -> list[str]:
    """Return the interfaces with an IPv6 address, in the thread's namespace."""
    lines = _INTERFACES6.read_text().splitlines() if _INTERFACES6.exists() else []
    return list(dict.fromkeys(line.split()[5] for line in lines))


def _interfaces(made: socket.socket) -> list[str]:
    """Return the interfaces with an IPv4 address, in the socket's namespace."""
    room = ctypes.create_string_buffer(_ROOM)
    request = struct.pack("iP", _ROOM, ctypes.addressof(room))
    (size, _) = struct.unpack("iP", fcntl.ioctl(made.fileno(), _SIOCGIFCONF, request))
    entry = struct.calcsize(_IFREQ)
    names = (room.raw[at : at + _NAME].split(b"\0", 1)[0].decode() for at in range(0, size, entry))
    return list(dict.fromkeys(names))


def _mac(made: socket.socket, name: str) -> bytes:
    """Return an Ethernet interface's MAC, b"" for another kind and for one that is gone."""
    request = struct.pack(_IFREQ, name.encode())
    try:
        answer = fcntl.ioctl(made.fileno(), _SIOCGIFHWADDR, request)
    except OSError:
        return b""
    (kind,) = struct.unpack_from("H", answer, _NAME)
    return answer[_NAME + 2 : _NAME + 8] if kind == _ETHERNET else b""
