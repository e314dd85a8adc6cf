"""Relays a stream to a TCP port on the loopback address of a pod or of the node."""

import asyncio
import contextlib

from edgekube.host.network.netns import connect_in
from edgekube.lib.tasks import TaskGroup
from edgekube.protocol.base import STDIN, STDOUT, Stream

BLOCK_BYTES = 32 * 1024


async def connect_to_localhost(netns: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to a port on 127.0.0.1 in a network namespace, and fall back to ::1 if it is refused."""
    try:
        return await connect_in(netns, "127.0.0.1", port)
    except ConnectionRefusedError:
        with contextlib.suppress(OSError):
            return await connect_in(netns, "::1", port)
        raise


async def relay_socket(stream: Stream, *, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copy data in both directions until the socket's output ends. The caller closes the socket."""
    async with TaskGroup() as group:
        incoming = group.create_task(_to_socket(stream, writer))
        while data := await reader.read(BLOCK_BYTES):
            await stream.send(STDOUT, data)
        await stream.send(STDOUT, b"")
        if not writer.is_closing():
            group.cancel(incoming)


async def _to_socket(stream: Stream, writer: asyncio.StreamWriter) -> None:
    while (frame := await stream.receive()) is not None:
        channel, data = frame
        if channel != STDIN:
            continue
        if not data:
            if writer.can_write_eof():
                writer.write_eof()
            continue
        writer.write(data)
        await writer.drain()
    writer.close()
