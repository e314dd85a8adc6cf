"""Implements the tunnel between locations with a WireGuard device, its peers and routes.

A new private key is generated each time the tunnel opens, and it is never written to disk. The new key also
makes it safe for the clock to go backward. With a reused key, a peer would reject any handshake whose
timestamp is older than that of the previous handshake.
"""

import asyncio
import errno
import secrets
import socket
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import TypeVar

from edgekube.host.network import sysctl
from edgekube.host.network.config import GATEWAY_INTERFACE
from edgekube.host.network.netlink.interface_changes import InterfaceChanges
from edgekube.host.network.netlink.messages import ignoring
from edgekube.host.network.netlink.rtnetlink import Rtnetlink
from edgekube.host.network.peer_routes import gateway_of
from edgekube.host.network.wireguard.base import (
    DEVICE,
    MTU,
    PeerCounters,
    SocketAddress,
    Tunnel,
    TunnelPeer,
    WireGuardControl,
)
from edgekube.host.network.wireguard.kernel import KernelWireGuard
from edgekube.host.network.wireguard.relay_client import find_relay, register
from edgekube.host.network.wireguard.trap import is_ipv6
from edgekube.host.network.wireguard.userspace import start_wireguard_go
from edgekube.lib.aio import open_in_thread
from edgekube.lib.net.hosts import socket_family

T = TypeVar("T")

_METRIC = 2048
"""The metric of tunnel routes. It is high so that a route over the LAN is preferred."""
_DISCARD_PORT = 9
_ETH_P_IP = 0x0800
_ETH_P_IPV6 = 0x86DD


@asynccontextmanager
async def open_tunnel(gateways: Sequence[str]) -> AsyncIterator[Tunnel]:
    """Open the WireGuard tunnel, and remove its device when the context exits.

    Args:
        gateways: The node's own addresses in its pod CIDRs.
    """
    async with AsyncExitStack() as stack:
        tunnel = _LinuxTunnel(gateways)
        await tunnel.open(stack)
        yield tunnel


class _LinuxTunnel:
    _control: WireGuardControl

    def __init__(self, gateways: Sequence[str]) -> None:
        self._sources = {":" in address: address for address in gateways}
        self._kernel = Rtnetlink()
        self._executor = ThreadPoolExecutor(1, thread_name_prefix="wireguard")
        self._peers: set[TunnelPeer] = set()
        self._lost: set[TunnelPeer] = set()
        """The peers that the device did not have when its counters were last read."""
        self._changes = InterfaceChanges()
        self._relay: SocketAddress = ("", 0)
        self._index = self._port = self._registrations = 0
        self.public_key = self._secret = b""

    async def open(self, stack: AsyncExitStack) -> None:
        stack.callback(self._executor.shutdown, wait=False)
        stack.callback(self._kernel.close)
        stack.callback(self._changes.close)
        stack.push_async_callback(self._kernel.remove_link, DEVICE)
        is_in_kernel = False
        with ignoring(errno.EOPNOTSUPP):
            await self._kernel.add_link(DEVICE, "wireguard")
            is_in_kernel = True
        if is_in_kernel:
            control = await open_in_thread(KernelWireGuard, self._executor)
            stack.push_async_callback(self._in_thread, control.close)
            self._control = control
        else:
            self._control = await start_wireguard_go(stack)
        self._index = socket.if_nametoindex(DEVICE)
        await self._bring_up()
        self.public_key, self._port = await self._in_thread(
            partial(self._control.set_key, secrets.token_bytes(32))
        )

    async def _bring_up(self) -> None:
        await self._kernel.set_link(self._index, mtu=MTU)
        sysctl.enable_ipv4_forwarding(DEVICE)
        if any(":" in address for address in self._sources.values()):
            sysctl.enable_ipv6(DEVICE)
        self._changes.watch(DEVICE, self._index, mtu=MTU)
        # The routes disappear without a notification if their source address is removed.
        with suppress(OSError):
            self._changes.watch(GATEWAY_INTERFACE, socket.if_nametoindex(GATEWAY_INTERFACE))

    async def connect(self, hosts: Iterable[str], port: int, *, secret: bytes) -> None:
        self._relay = await find_relay(hosts, port, secret=secret)
        self._secret = secret
        self.keep_alive()

    def keep_alive(self) -> None:
        self._registrations += 1
        # The network may be down. The caller detects that when the peers stop responding.
        with suppress(OSError):
            register(self._relay, self._port, secret=self._secret, counter=self._registrations)

    async def set_peers(self, peers: Iterable[TunnelPeer]) -> None:
        desired = set(peers)
        has_changed = self._changes.take()
        if has_changed:
            await self._bring_up()
        # Remove the route first. A route without a peer refuses connections, but without a route they wait in
        # the trap.
        for peer in self._peers - desired:
            for cidr in peer.cidrs:
                await self._kernel.remove_route(cidr, metric=_METRIC)
            await self._in_thread(partial(self._control.remove_peer, peer.key))
        missing = desired - (self._peers - self._lost)
        for peer in missing:
            await self._in_thread(partial(self._control.add_peer, peer, self._relay))
        for peer in desired if has_changed else missing:
            for cidr in peer.cidrs:
                if source := self._sources.get(":" in cidr):
                    await self._kernel.add_route(cidr, index=self._index, source=source, metric=_METRIC)
        self._peers = desired
        self._lost = set()

    def send(self, peer: TunnelPeer, packets: Iterable[bytes]) -> None:
        gateway = gateway_of(peer.cidrs[0])
        kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
        with (
            suppress(OSError),
            socket.socket(socket_family(gateway), kind) as udp,
        ):
            udp.sendto(b"", (gateway, _DISCARD_PORT))
        # Bypass netfilter, because the packets passed NAT and the policy rules before they were trapped.
        with suppress(OSError), socket.socket(socket.AF_PACKET, kind) as raw:
            for packet in packets:
                raw.sendto(packet, (DEVICE, _ETH_P_IPV6 if is_ipv6(packet) else _ETH_P_IP))

    async def counters(self) -> Mapping[bytes, PeerCounters]:
        counters = await self._in_thread(self._control.counters)
        self._lost = {peer for peer in self._peers if peer.key not in counters}
        return counters

    async def _in_thread(self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._executor, work)
