"""Sends and answers the probes of a NeighbourTable."""

import asyncio
import math
import socket
import sys
from collections.abc import Callable
from contextlib import suppress

from edgekube.api.edge.machine_ports import NEIGHBOURS
from edgekube.lib.net.hosts import socket_family
from edgekube.network.base import NetworkError
from edgekube.proxy.sites.neighbors import SIZE, NeighbourTable

_IP_FREEBIND = 15
_PAUSE_SECONDS = 0.1
"""Between two batches."""


class NeighbourProber:
    """Calls `on_change` when the table may have changed. All use one port, so probes open stateful firewalls."""

    def __init__(self, table: NeighbourTable, on_change: Callable[[], None]) -> None:
        self._table = table
        self._on_change = on_change
        self._socket: socket.socket | None = None
        self._wake = asyncio.Event()

    def bind(self, address: str) -> None:
        """Use this address of the node, which it need not have yet; "": none. Raises NetworkError."""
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
            udp.bind((address, NEIGHBOURS))
        except OSError as error:
            udp.close()
            raise NetworkError(
                f"neighbours are not found: UDP port {NEIGHBOURS}: {error.strerror}"
            ) from error
        self._socket = udp
        asyncio.get_running_loop().add_reader(udp, self._read, udp)

    def wake(self) -> None:
        """Look at the table again."""
        self._wake.set()

    async def run(self) -> None:
        """Probe until cancelled."""
        loop = asyncio.get_running_loop()
        try:
            while True:
                self._wake.clear()
                for probe in self._table.probes(loop.time()):
                    self._send(probe.data, probe.address, 0 if probe.is_routed else socket.MSG_DONTROUTE)
                self._on_change()
                await asyncio.sleep(_PAUSE_SECONDS)
                due = self._table.next_due
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(None if due == math.inf else max(due, 0)):
                        await self._wake.wait()
        finally:
            self.bind("")

    def _send(self, data: bytes, address: str, flags: int = 0) -> None:
        # IPv6 ignores MSG_DONTROUTE; with a hop limit of 1 the first router drops the datagram.
        near = [(socket.IPPROTO_IPV6, socket.IPV6_HOPLIMIT, (1).to_bytes(4, sys.byteorder))]
        if self._socket is not None:
            with suppress(OSError):  # No route is an answer, too.
                self._socket.sendmsg(
                    [data], near if flags and ":" in address else [], flags, (address, NEIGHBOURS)
                )

    def _read(self, udp: socket.socket) -> None:
        with suppress(OSError):
            data, (source, *_) = udp.recvfrom(SIZE + 1)
            answer = self._table.receive(data, source, now=asyncio.get_running_loop().time())
            if answer:
                self._send(answer, source)
            if answer is not None:
                self.wake()
