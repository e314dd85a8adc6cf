"""Checks whether a TCP port is reachable, without leaving a trace in the log of the program behind it."""

import asyncio
import socket
import struct

from edgekube.lib.net.hosts import socket_family
from edgekube.lib.tasks import time_limit

CONNECT_SECONDS = 5.0


async def accepts_connections(address: str, port: int) -> bool:
    """Return whether a TCP connection to an IP address succeeds."""
    try:
        with socket.socket(socket_family(address)) as client:
            client.setblocking(False)  # noqa: FBT003 - the argument is positional only
            # End with a reset. After an orderly close, Mosquitto would write a TLS error to the SD card.
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            async with time_limit(CONNECT_SECONDS):
                await asyncio.get_running_loop().sock_connect(client, (address, port))
    except OSError:
        return False
    return True
