"""Tunnels upgraded connections (SPDY/3.1 and WebSocket) by copying bytes in both directions.

The tunnel does not interpret the data. The client and the backend handle frames, pings and extensions.
"""

import asyncio
import contextlib

from aiohttp import ClientResponse, web
from aiohttp.http import StreamWriter
from multidict import CIMultiDict

from edgekube.api.errors import ServiceUnavailable
from edgekube.apiserver.serving.upgrade import UpgradedReader, upgrade
from edgekube.lib.aio import cancel_and_wait

CHUNK_BYTES = 64 * 1024


async def tunnel(
    raw: web.BaseRequest, upstream: ClientResponse, headers: CIMultiDict[str]
) -> web.StreamResponse:
    """Respond with 101 Switching Protocols, then copy bytes until either side closes.

    Args:
        raw: The client's HTTP request.
        upstream: The backend's 101 response.
        headers: The response headers for the client.

    Raises:
        ServiceUnavailable: The backend has already closed the connection.
    """
    connection = upstream.connection
    if connection is None or connection.transport is None or connection.protocol is None:
        raise ServiceUnavailable("error trying to reach service: the backend closed the connection")
    backend_reader = UpgradedReader(connection.transport)
    response, reader, writer = await upgrade(raw, headers, upstream.headers.get("Upgrade", ""))
    connection.protocol.set_parser(backend_reader, None)
    backend_writer = StreamWriter(connection.protocol, asyncio.get_running_loop())
    copy_tasks = (
        asyncio.create_task(_copy(reader, backend_writer), name="tunnel-there"),
        asyncio.create_task(_copy(backend_reader.stream, writer), name="tunnel-back"),
    )
    try:
        await asyncio.wait(copy_tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel_and_wait(*copy_tasks)
        upstream.close()
    return response


async def _copy(source: asyncio.StreamReader, target: StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while data := await source.read(CHUNK_BYTES):
            await target.write(data)
