"""Serves pod streams over WebSocket, SPDY or a plain HTTP response, as the client requests."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

import msgspec
from aiohttp import web

from edgekube.api.errors import BadRequest, StatusError
from edgekube.api.types import core_v1
from edgekube.apiserver.serving.websocket import (
    Messages,
    Sink,
    accept_websocket,
    is_websocket,
    log_protocols,
    wait_until_closed,
)
from edgekube.apiserver.streams import port_forward, remote_command, websocket_channels
from edgekube.apiserver.streams.node_data import STREAM_BYTES, receive_data
from edgekube.apiserver.streams.pod_options import request_of
from edgekube.apiserver.streams.spdy_transport import (
    WebSocketTransport,
    is_spdy_upgrade,
    negotiate_protocol,
    spdy_upgrade,
)
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.net.metered_server import charge_stream
from edgekube.protocol.base import Stream, StreamClosed, StreamGateway, StreamRequest

DISCONNECT_CHECK_SECONDS = 1.0
"""The interval between checks of whether a log client is still connected."""
PROTOCOLS = "sec-websocket-protocol"
MAX_MESSAGE_BYTES = 32 << 20
"""The maximum size of a client's WebSocket message, as in Kubernetes (golang.org/x/net/websocket)."""


async def serve_stream(
    request: web.BaseRequest, *, kind: str, pod: core_v1.Pod, gateway: StreamGateway
) -> web.StreamResponse:
    """Serve a pod stream until it ends.

    Args:
        request: The client's HTTP request.
        kind: The subresource, which is `log`, `exec`, `attach` or `portforward`.
        pod: The target pod, which must be bound to a node.
        gateway: Opens streams to nodes.

    Raises:
        StatusError: The request is invalid, or the stream failed before the response started.
    """
    charge_stream(request, STREAM_BYTES)
    try:
        return await KINDS[kind](request, pod, request_of(kind, pod, request.query), gateway)
    finally:
        charge_stream(request, -STREAM_BYTES)


async def _log(
    request: web.BaseRequest, pod: core_v1.Pod, stream_request: StreamRequest, gateway: StreamGateway
) -> web.StreamResponse:
    stream = await gateway.open(pod.spec.node_name, stream_request)
    watcher = asyncio.create_task(_close_on_disconnect(request, stream), name="log-client")
    try:
        # The first frame shows whether the node sends a log or an error.
        try:
            data = await receive_data(stream)
        except StreamClosed as error:
            raise BadRequest(error.reason) from error
        if not is_websocket(request):
            chunks = await _chunked(request)
            await _copy(stream, data, chunks)
            return chunks.response
        socket = await accept_websocket(request, log_protocols(request))
        listening = asyncio.create_task(
            _close_when_closed(request, socket, stream=stream), name="log-listener"
        )
        try:
            await _copy(stream, data, Messages(socket))
        finally:
            await cancel_and_wait(listening)
        return socket
    finally:
        watcher.cancel()
        await stream.close()


async def _copy(stream: Stream, data: bytes | None, sink: Sink) -> None:
    """Copy a container's log from a node to the client.

    `data` is the first chunk, which was already received from the node.
    """
    try:
        while data is not None:
            if data:
                await sink.write(data)
            data = await receive_data(stream)
    except (StreamClosed, StatusError) as error:
        reason = error.reason if isinstance(error, StreamClosed) else error.message
        await sink.write(f"unable to read the rest of the log: {reason}\n".encode())
    await sink.close()


@dataclass(frozen=True, slots=True)
class _Chunks:
    """Writes a container's log to the client as a chunked HTTP response."""

    response: web.StreamResponse

    async def write(self, data: bytes) -> None:
        await self.response.write(data)

    async def close(self) -> None:
        await self.response.write_eof()


async def _chunked(request: web.BaseRequest) -> _Chunks:
    response = web.StreamResponse(headers={"Content-Type": "text/plain"})
    response.enable_chunked_encoding()
    await response.prepare(request)
    return _Chunks(response)


async def _close_on_disconnect(request: web.BaseRequest, stream: Stream) -> None:
    """Close the log stream from the node when the client disconnects.

    A failed write would also reveal the disconnect, but nothing is written while the log has no new output.
    """
    while request.transport is not None and not request.transport.is_closing():  # noqa: ASYNC110 - there is no event to await
        await asyncio.sleep(DISCONNECT_CHECK_SECONDS)
    await stream.close("the client disconnected")


async def _close_when_closed(
    request: web.BaseRequest, socket: web.WebSocketResponse, *, stream: Stream
) -> None:
    await wait_until_closed(request, socket)
    await stream.close("the client disconnected")


async def _command(
    request: web.BaseRequest, pod: core_v1.Pod, stream_request: StreamRequest, gateway: StreamGateway
) -> web.StreamResponse:
    if is_spdy_upgrade(request):
        protocol = negotiate_protocol(request, remote_command.PROTOCOLS)
        stream = await gateway.open(pod.spec.node_name, stream_request)
        try:
            response, transport = await spdy_upgrade(request, protocol)
            await remote_command.serve(transport, stream, stream_request, protocol=protocol)
            return response
        finally:
            await stream.close()
    # As in Kubernetes, a client that offers no subprotocol uses the oldest one.
    _require_websocket(request)
    stream = await gateway.open(pod.spec.node_name, stream_request)
    try:
        socket = await accept_websocket(request, websocket_channels.PROTOCOLS, limit=MAX_MESSAGE_BYTES)
        await websocket_channels.bridge(socket, stream)
        return socket
    finally:
        await stream.close()


async def _forward(
    request: web.BaseRequest, pod: core_v1.Pod, stream_request: StreamRequest, gateway: StreamGateway
) -> web.StreamResponse:
    charge = partial(charge_stream, request)

    async def connect(port: int) -> Stream:
        return await gateway.open(pod.spec.node_name, msgspec.structs.replace(stream_request, port=port))

    if is_spdy_upgrade(request):
        response, transport = await spdy_upgrade(
            request, negotiate_protocol(request, port_forward.SPDY_PROTOCOLS)
        )
        await port_forward.forward_spdy(transport, connect, charge=charge)
        return response
    # As in Kubernetes, a client that offers no subprotocol uses v4 channels.
    _require_websocket(request)
    ports = [
        port_forward.parse_port(text)
        for value in request.query.getall("ports", ())
        for text in value.split(",")
    ]
    if len(ports) > port_forward.MAX_CHANNEL_PORTS:
        raise BadRequest(
            f"ports: Too many: {len(ports)}: must have at most {port_forward.MAX_CHANNEL_PORTS} items"
        )
    socket = await accept_websocket(
        request, (*port_forward.PROTOCOLS, *websocket_channels.PROTOCOLS), limit=MAX_MESSAGE_BYTES
    )
    if socket.ws_protocol in port_forward.PROTOCOLS:
        await port_forward.forward_spdy(WebSocketTransport(socket), connect, charge=charge)
    else:
        await port_forward.forward_channels(socket, ports, connect, charge=charge)
    return socket


def _require_websocket(request: web.BaseRequest) -> None:
    if not is_websocket(request):
        raise BadRequest("Upgrade request required")
    if not request.headers.get(PROTOCOLS):
        return
    offered = {name.strip() for name in request.headers.get(PROTOCOLS, "").split(",")}
    if offered.isdisjoint({*websocket_channels.PROTOCOLS, *port_forward.PROTOCOLS}):
        raise BadRequest(
            f"unable to upgrade: the server supports none of the offered subprotocols {sorted(offered)}"
        )


Serve = Callable[[web.BaseRequest, core_v1.Pod, StreamRequest, StreamGateway], Awaitable[web.StreamResponse]]
KINDS: dict[str, Serve] = {"log": _log, "exec": _command, "attach": _command, "portforward": _forward}
