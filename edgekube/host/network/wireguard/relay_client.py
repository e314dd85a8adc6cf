"""Finds the server that runs the WireGuard relay, and registers this node's port with it."""

import asyncio
import socket
import struct
from collections.abc import Iterable
from contextlib import suppress

from edgekube.host.network.base import NetworkError
from edgekube.host.network.wireguard.base import SocketAddress
from edgekube.host.network.wireguard.relay_table import CONTROL_SIZE, PING, PONG, REGISTER, control_message
from edgekube.lib.aio import race
from edgekube.lib.net.hosts import socket_family
from edgekube.lib.tasks import time_limit

FIND_TIMEOUT_SECONDS = 8.0
_CHECKSUM_OFFSET = 6


async def find_relay(hosts: Iterable[str], port: int, *, secret: bytes) -> SocketAddress:
    """Ping all servers and return the address of the first WireGuard relay that responds.

    Args:
        hosts: The names or addresses of the servers.
        port: The relay's UDP port.
        secret: This node's relay secret, issued by the server. A relay responds only if it knows this secret.

    Raises:
        NetworkError: No relay responded in time.
    """
    hosts = sorted(hosts)
    try:
        async with time_limit(FIND_TIMEOUT_SECONDS):
            families = (socket.AF_INET, socket.AF_INET6)
            return await race(*(_ping((host, port), family, secret) for host in hosts for family in families))
    except TimeoutError as error:
        raise NetworkError(
            f"the server's WireGuard relay does not respond on UDP port {port} of {', '.join(hosts)}. "
            "Open that port in the server's firewall, or forward it on the server's router"
        ) from error


async def _ping(target: SocketAddress, family: int, secret: bytes) -> SocketAddress:
    loop = asyncio.get_running_loop()
    seconds = 0.1
    while True:
        seconds *= 1.5
        due = loop.time() + seconds
        with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as udp:
            await loop.sock_connect(udp, target)
            udp.send(control_message(PING, secret, counter=0))
            async with time_limit(seconds):
                if await loop.sock_recv(udp, CONTROL_SIZE) == control_message(PONG, secret, counter=0):
                    return udp.getpeername()[0], target[1]
        await asyncio.sleep(due - loop.time())


def register(relay: SocketAddress, port: int, *, secret: bytes, counter: int) -> None:
    """Register this node with the WireGuard relay, sending from WireGuard's own UDP port.

    The function uses a raw socket, because WireGuard has already bound that port.

    Args:
        port: WireGuard's local UDP port.
        secret: The secret, issued by the server, that signs the registration.
        counter: A number that increases with each registration, which prevents replays.

    Raises:
        OSError: The datagram cannot be sent.
    """
    family = socket_family(relay[0])
    header = struct.pack(">4H", port, relay[1], 8 + CONTROL_SIZE, 0)
    with socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_UDP) as raw:
        if family == socket.AF_INET6:
            raw.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_CHECKSUM, _CHECKSUM_OFFSET)
        raw.sendto(header + control_message(REGISTER, secret, counter=counter), (relay[0], 0))
