"""Find the ports that the machine's own programs use, and remember them while a program is not running.

The kernel cannot look up a listening socket for a connection that the machine itself starts, so the agent
reads the sockets from /proc/net (see proc_net(5)). Each remembered port is an empty file, which the owner
deletes to release the port.
"""

import itertools
import logging
import re
import struct
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path

from edgekube.api.edge.listeners import FIRST_EPHEMERAL_PORT, Listener, parse_listeners
from edgekube.host.network.base import ANY_IPV4, Frontend, Transport
from edgekube.lib.filesystem.files import sync_folder
from edgekube.lib.net.hosts import is_loopback

log = logging.getLogger(__name__)

_LISTENING = {Transport.TCP: "0A", Transport.UDP: "07"}
"""The state of a socket that accepts packets from any client."""


@dataclass(frozen=True, slots=True, kw_only=True)
class UsedPorts:
    """The ports of the machine's own programs."""

    sockets: frozenset[Frontend] = frozenset()
    """The listening sockets, and the configured ports of a server on this machine."""
    remembered: frozenset[Listener] = frozenset()
    """The ports that a program or a hostPort has used at any time."""
    folder: Path = Path()
    """The directory that has a file for each remembered port."""

    def file_of(self, port: Listener) -> Path:
        """Return the file that reserves a port."""
        return self.folder / f"{port.port}-{port.protocol}{'-loopback' if port.is_loopback else ''}"


def listener_of(frontend: Frontend) -> Listener:
    """Return the port and protocol of a frontend, and whether its address is a loopback address."""
    return Listener(frontend.port, frontend.transport.name, is_loopback(frontend.address))


def read_sockets(folder: Path) -> Iterator[tuple[Frontend, str]]:
    """Yield each listening socket in a folder such as /proc/net, with its inode number."""
    for (transport, listening), suffix in itertools.product(_LISTENING.items(), ("", "6")):
        for row in _rows(folder / f"{transport.name.lower()}{suffix}"):
            if row[3] == listening:
                words, _, port = row[1].partition(":")
                address = ip_address(
                    b"".join(struct.pack("=I", int(w, 16)) for w in re.findall(".{8}", words))
                )
                text = str(getattr(address, "ipv4_mapped", None) or address)
                yield Frontend(text, transport, int(port, 16)), row[9]
            elif transport is Transport.TCP:
                break  # The kernel lists the listening sockets before the connections.
    for row in _rows(folder / "sctp" / "eps"):
        yield Frontend(ANY_IPV4, Transport.SCTP, int(row[5])), row[7]


def _rows(file: Path) -> Iterator[list[str]]:
    # A kernel without IPv6 or SCTP lacks their files.
    with suppress(FileNotFoundError), file.open(encoding="ascii") as table:
        yield from map(str.split, itertools.islice(table, 1, None))


class MachineSockets:
    """Reads and remembers the ports that programs other than the agent use.

    Args:
        folder: The directory for the remembered ports.
        server_ports: The file in which a server on this machine lists its ports.
        process: The agent's directory in /proc.
    """

    def __init__(self, folder: Path, *, server_ports: Path, process: Path = Path("/proc/self")) -> None:
        self._folder = folder
        self._server_ports = server_ports
        self._process = process
        self._previous: set[Listener] = set()
        self._unsaved: set[Listener] = set()

    def scan(self, host_ports: Collection[Listener], *, requested: Collection[int]) -> UsedPorts:
        """Return the used ports, and remember the new ones. This call blocks.

        Args:
            host_ports: The hostPorts of this node's pods, which are remembered too.
            requested: The ports that confined Services request. Other ephemeral ports are not remembered.
        """
        # The agent may open or close a socket during the scan.
        own = set(self._own_descriptors())
        found = list(read_sockets(self._process / "net"))
        own.update(self._own_descriptors())
        sockets = {socket for socket, inode in found if f"socket:[{inode}]" not in own}
        ports = {
            listener_of(each)
            for each in sockets
            if each.port < FIRST_EPHEMERAL_PORT or each.port in requested
        }
        # The socket of a UDP client differs from a server's only in that it does not last.
        lasting = {each for each in ports if each.protocol != "UDP" or each in self._previous}
        self._previous = ports
        with suppress(FileNotFoundError):
            configured = parse_listeners(self._server_ports.read_text(errors="replace"))
            sockets.update(Frontend(ANY_IPV4, Transport[each.protocol], each.port) for each in configured)
        names = (re.fullmatch(r"(\d+)-([A-Z]+)(-loopback)?", each.name) for each in self._folder.glob("*"))
        saved = frozenset(Listener(int(name[1]), name[2], bool(name[3])) for name in names if name)
        self._unsaved = self._unsaved.union(lasting, host_ports) - saved
        used = UsedPorts(sockets=frozenset(sockets), remembered=saved | self._unsaved, folder=self._folder)
        if self._unsaved:
            self._save(used)
        return used

    def _save(self, used: UsedPorts) -> None:
        try:
            self._folder.mkdir(exist_ok=True)
            for port in self._unsaved:
                used.file_of(port).touch(0o600)
            sync_folder(self._folder)
            self._unsaved = set()
        except OSError as error:
            log.warning("cannot record the ports that this machine's programs use: %s", error)

    def _own_descriptors(self) -> Iterator[str]:
        for descriptor in (self._process / "fd").iterdir():
            with suppress(FileNotFoundError):
                yield str(descriptor.readlink())
