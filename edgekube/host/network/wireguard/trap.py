"""Captures packets for pods that have no route yet, with a TUN device (tuntap.rst).

The first captured packet causes the agent to open the WireGuard tunnel. Capturing also prevents these packets
from leaving through the default route. The device and its routes disappear when the process exits.
"""

import asyncio
import fcntl
import os
import struct
from collections.abc import Callable, Sequence
from contextlib import suppress

from edgekube.host.network import sysctl
from edgekube.host.network.config import NodeNetworkConfig
from edgekube.host.network.netlink.rtnetlink import Rtnetlink
from edgekube.host.network.peer_routes import gateway_of
from edgekube.host.network.wireguard.base import DEVICE, MTU, TRAP

_TUNSETIFF = 0x400454CA
_TUN_WITHOUT_HEADER = 0x1001
_MAX_PACKETS_PER_READ = 32
_PAUSE_SECONDS = 0.05
"""The pause after each batch of packets.

The kernel drops packets that a pod sends faster than this allows.
"""
_METRIC = 4096


class PacketTrap:
    """Captures packets for remote pods that have no route yet.

    It calls `handle(destination, packet)` for each packet. `destination` is the packed IP address.
    """

    def __init__(self, handle: Callable[[bytes, bytes], None]) -> None:
        self._handle = handle
        self._descriptor = -1
        self._pause: asyncio.TimerHandle | None = None

    async def ensure(self, kernel: Rtnetlink, config: NodeNetworkConfig, *, cidrs: Sequence[str]) -> None:
        """Create the TUN device that captures packets for unrouted pods, and its routes, if missing.

        Args:
            config: The pod network configuration, which provides the source addresses of the routes.
            cidrs: The destinations whose packets are captured unless a better route exists.

        Raises:
            OSError: The TUN device cannot be created.
            NetworkError: The device or its routes cannot be configured.
        """
        if self._descriptor < 0:
            # A killed agent may have left a WireGuard device behind, and its key is lost.
            await kernel.remove_link(DEVICE)
            self._descriptor = _open_device()
            self._listen()
        link = await kernel.find(TRAP)
        if link is None:
            return
        if not link.up or link.mtu != MTU:
            await kernel.set_link(link.index, mtu=MTU)
        if config.pod_cidr6:
            sysctl.enable_ipv6(TRAP)
        for cidr in cidrs:
            if own := config.pod_cidr6 if ":" in cidr else config.pod_cidr:
                await kernel.add_route(cidr, index=link.index, source=gateway_of(own), metric=_METRIC)

    def close(self) -> None:
        """Remove the TUN device that captures packets, and its routes."""
        if self._pause is not None:
            self._pause.cancel()
        if self._descriptor >= 0:
            asyncio.get_running_loop().remove_reader(self._descriptor)
            os.close(self._descriptor)
            self._descriptor = -1

    def _listen(self) -> None:
        asyncio.get_running_loop().add_reader(self._descriptor, self._read)

    def _read(self) -> None:
        loop = asyncio.get_running_loop()
        loop.remove_reader(self._descriptor)
        self._pause = loop.call_later(_PAUSE_SECONDS, self._listen)
        try:
            with suppress(BlockingIOError):
                for _ in range(_MAX_PACKETS_PER_READ):
                    packet = os.read(self._descriptor, MTU)
                    self._handle(packet[24:40] if is_ipv6(packet) else packet[16:20], packet)
        except OSError:
            self.close()  # The device was deleted. The next `ensure` recreates it.


def is_ipv6(packet: bytes) -> bool:
    """Return whether an IP packet is an IPv6 packet."""
    return packet[0] >> 4 == 6


def _open_device() -> int:
    descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        fcntl.ioctl(descriptor, _TUNSETIFF, struct.pack("16sH22x", TRAP.encode(), _TUN_WITHOUT_HEADER))
    except OSError:
        os.close(descriptor)
        raise
    return descriptor
