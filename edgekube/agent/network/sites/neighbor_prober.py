"""Send and receive the UDP probes that test which other nodes are directly reachable.

The results are kept in a `NeighborTable`.
"""

import asyncio
import math
import socket
import sys
from collections.abc import Callable
from contextlib import suppress

from edgekube.agent.network.sites.neighbors import SIZE, NeighborTable
from edgekube.api.edge.reserved_ports import NEIGHBORS
from edgekube.host.network.base import NetworkError
from edgekube.lib.net.hosts import socket_family
from edgekube.lib.tasks import time_limit_at

_IP_FREEBIND = 15
_PAUSE_SECONDS = 0.1
"""The pause between two batches of probes."""


class NeighborProber:
    """Sends and receives the UDP probes that test which nodes are directly reachable.

    `on_change` is called whenever the results in `table` may have changed. All nodes use the same UDP port. A
    stateful firewall that has seen an outgoing probe therefore also accepts the other node's probes.
    """

    def __init__(self, table: NeighborTable, on_change: Callable[[], None]) -> None:
        self._table = table
        self._on_change = on_change
        self._socket: socket.socket | None = None
        self._wake = asyncio.Event()

    def bind(self, address: str) -> None:
        """Bind the UDP socket for reachability probes to an address of this node.

        If the address is "", close the socket instead. The address does not have to be assigned to an
        interface yet.

        Raises:
            NetworkError: The port cannot be opened.
        """
        if self._socket is not None:
            if self._socket.getsockname()[0] == address:
                return
            asyncio.get_running_loop().remove_reader(self._socket)
            self._socket.close()
            self._socket = None
        if not address:
            return
        udp = socket.socket(socket_family(address), socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        try:
            udp.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
            udp.bind((address, NEIGHBORS))
        except OSError as error:
            udp.close()
            raise NetworkError(
                f"cannot open UDP port {NEIGHBORS} for neighbor discovery: {error.strerror}"
            ) from error
        self._socket = udp
        asyncio.get_running_loop().add_reader(udp, self._read, udp)

    def wake(self) -> None:
        """Wake the loop that sends reachability probes to other nodes, in case a probe is needed now."""
        self._wake.set()

    async def run(self) -> None:
        """Send UDP probes that test which nodes are directly reachable, until canceled."""
        loop = asyncio.get_running_loop()
        while True:
            self._wake.clear()
            for probe in self._table.probes(loop.time()):
                self._send(probe.data, probe.address, 0 if probe.is_routed else socket.MSG_DONTROUTE)
            self._on_change()
            await asyncio.sleep(_PAUSE_SECONDS)
            due = self._table.next_due
            with suppress(TimeoutError):
                async with time_limit_at(None if due == math.inf else max(due, 0)):
                    await self._wake.wait()

    def _send(self, data: bytes, address: str, flags: int = 0) -> None:
        # IPv6 ignores MSG_DONTROUTE. With a hop limit of 1, the first router drops the datagram.
        hop_limit = [(socket.IPPROTO_IPV6, socket.IPV6_HOPLIMIT, (1).to_bytes(4, sys.byteorder))]
        if self._socket is not None:
            with suppress(OSError):  # Without a route, the node is not a neighbor.
                self._socket.sendmsg(
                    [data], hop_limit if flags and ":" in address else [], flags, (address, NEIGHBORS)
                )

    def _read(self, udp: socket.socket) -> None:
        with suppress(OSError):
            data, (source, *_) = udp.recvfrom(SIZE + 1)
            answer = self._table.receive(data, source, now=asyncio.get_running_loop().time())
            if answer:
                self._send(answer, source)
            if answer is not None:
                self.wake()
