"""Serves the subresource `nodes/ssh`, which is a stream to the SSH server of a node.

The client opens a WebSocket with the protocol of `kubectl exec`. The first message arrives on the channel for
standard error and holds the node's public host keys. Standard input and output then carry the SSH connection,
which the server cannot decrypt.
"""

import logging

from aiohttp import web
from msgspec.structs import replace

from edgekube.api.edge.node_ssh import DEFAULT_PORT
from edgekube.api.errors import BadRequest, Forbidden, ServiceUnavailable, Timeout
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.base.request_info import not_served, parse_path
from edgekube.apiserver.endpoints.connect_admission import connect
from edgekube.apiserver.endpoints.handler import ApiHandler
from edgekube.apiserver.endpoints.request_filters import access_of
from edgekube.apiserver.serving.websocket import accept_websocket, is_websocket, offered_protocols
from edgekube.apiserver.streams import websocket_channels
from edgekube.apiserver.streams.node_data import status_error
from edgekube.lib.formats.integers import MAX_PORT, parse_unsigned
from edgekube.lib.json_types import JsonObject
from edgekube.lib.tasks import time_limit
from edgekube.protocol.base import (
    ERROR,
    NODE_SSH,
    STDERR,
    Stream,
    StreamClosed,
    StreamGateway,
    StreamRequest,
)

log = logging.getLogger(__name__)

GREETING_TIMEOUT_SECONDS = 30.0
MAX_MESSAGE_BYTES = 1 << 20
MAX_REFUSAL_CHARACTERS = 500


async def serve_ssh(
    raw: web.BaseRequest, request: Request, *, handler: ApiHandler, gateway: StreamGateway | None
) -> web.StreamResponse:
    """Authorize a request for `nodes/ssh`, and relay its WebSocket to the node until either side closes.

    Raises:
        StatusError: The request is invalid or forbidden, or the node is offline or has refused the stream.
    """
    node = (await authorized_object(request, handler))["metadata"]["name"]
    opening = StreamRequest(kind=NODE_SSH, port=_port_of(request))
    purpose = f"an SSH stream to port {opening.port}"
    return await relay_to_node(raw, request, gateway=gateway, node=node, opening=opening, purpose=purpose)


async def relay_to_node(
    raw: web.BaseRequest,
    request: Request,
    *,
    gateway: StreamGateway | None,
    node: str,
    opening: StreamRequest,
    purpose: str,
) -> web.StreamResponse:
    """Open a stream, and accept the WebSocket when the node has sent a first frame on standard error."""
    if not is_websocket(raw) or websocket_channels.V5 not in offered_protocols(raw):
        raise BadRequest(f"{purpose} requires a WebSocket with the subprotocol {websocket_channels.V5}")
    if gateway is None:
        raise ServiceUnavailable("this API server is not configured to open streams to nodes")
    user = request.user.name
    if request.impersonator is not None:
        user = f"{request.impersonator.name} as {user}"
    stream = await gateway.open(node, replace(opening, user=user))
    try:
        greeting = await _receive_greeting(stream, node)
        # The audit log is off by default, so the ordinary log also records each stream.
        log.info("user %r at %s opened %s of node %s", user, raw.remote, purpose, node)
        socket = await accept_websocket(raw, (websocket_channels.V5,), limit=MAX_MESSAGE_BYTES)
        await socket.send_bytes(bytes((STDERR,)) + greeting)
        await websocket_channels.bridge(socket, stream)
        return socket
    finally:
        await stream.close()


async def authorized_object(request: Request, handler: ApiHandler) -> JsonObject:
    """Return the requested object, after checking that the user may open a stream to it."""
    address = parse_path(request.path)
    assert address is not None
    context = handler.context_of(request, address)
    if context.verb not in {"get", "create"}:
        raise not_served()
    # A WebSocket starts with a GET request. A user who may read all resources must not get a stream.
    handler.services.authorization.authorize(request, replace(access_of(request, address), verb="create"))
    stored = await context.services.registry.stored(context.target)
    await connect(context, ())
    return stored.tree()


def _port_of(request: Request) -> int:
    text = request.query.get("port", str(DEFAULT_PORT))
    if port := parse_unsigned(text, MAX_PORT):
        return port
    raise BadRequest(f'port: Invalid value: "{text}": must be between 1 and {MAX_PORT}')


async def _receive_greeting(stream: Stream, node: str) -> bytes:
    """Return the first frame of a stream, which the agent sends once it has accepted the stream."""
    try:
        async with time_limit(GREETING_TIMEOUT_SECONDS):
            channel, data = await stream.receive() or (None, b"")
    except StreamClosed as error:
        raise ServiceUnavailable(_quoted(node, error.reason)) from error
    except TimeoutError as error:
        raise Timeout(f"node {node} did not accept the stream in time") from error
    if channel == STDERR:
        return data
    if channel != ERROR:
        raise ServiceUnavailable(f"node {node} did not accept the stream")
    refusal = status_error(data)
    # A compromised node must not choose a status such as 401, which would seem to come from the server.
    kind = Forbidden if isinstance(refusal, Forbidden) else ServiceUnavailable
    raise kind(_quoted(node, refusal.message))


def _quoted(node: str, text: str) -> str:
    """Return a node's text as one short line that names its source and has no control characters."""
    return f"node {node} reports: " + "".join(filter(str.isprintable, text[:MAX_REFUSAL_CHARACTERS]))
