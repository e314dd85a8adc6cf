"""Runs a WebSocket relay in front of an echo server, on loopback."""

import asyncio
import contextlib

from wsproto import ConnectionType
from wsproto.events import BytesMessage, Request

from edgekube.apiserver.serving.connection_limits import ConnectionLimits
from edgekube.config.listeners import listen_on
from edgekube.lib.aio import cancel_and_wait
from edgekube.protocol.websocket import NO_PROOF, PROOF_HEADER, WebSocket
from edgekube.server.app.websocket_relay import WebSocketRelay


class EchoRelay:
    """Plays the reverse proxy in front of the relay, and the server behind it."""

    def __init__(self, port, stack, *, host="127.0.0.1"):
        self.host = host
        self.port = port
        self.clients = {}
        self.sources = []
        self.api_limits = ConnectionLimits(4)
        self._stack = stack

    async def echo(self, reader, writer):
        self.sources.append(writer.get_extra_info("peername"))
        await copy(reader, writer)

    async def open(self, client, *, target="/broker", proxy="127.0.0.1", node=""):
        """Return a WebSocket and the response to its request. `client` is sent as X-Forwarded-For.

        `node` is the proof of membership, and None omits its header. `echo_relay` accepts any name.
        """
        reader, writer = await asyncio.open_connection(self.host, self.port, local_addr=(proxy, 0))
        self._stack.callback(writer.close)

        async def write(data):
            writer.write(data)

        websocket = WebSocket(ConnectionType.CLIENT, read=reader.read, write=write)
        headers = [(b"X-Forwarded-For", client.encode())] if client else []
        headers += [] if node is None else [(PROOF_HEADER, node.encode() or NO_PROOF)]
        await websocket.send(Request("example.com", target, extra_headers=headers))
        return websocket, await websocket.receive()


async def copy(reader, writer):
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while data := await reader.read(1 << 16):
            writer.write(data)


async def echoes(websocket):
    with contextlib.suppress(OSError):
        await websocket.send(BytesMessage(b"x"))
        return await websocket.receive() == BytesMessage(b"x")
    return False


@contextlib.asynccontextmanager
async def echo_relay():
    async with contextlib.AsyncExitStack() as stack:
        listeners = listen_on(("127.0.0.1",), 0)
        harness = EchoRelay(listeners[0].getsockname()[1], stack)
        server = await asyncio.start_server(harness.echo, "127.0.0.1", 0)
        stack.push_async_callback(asyncio.sleep, 0.01)  # The echo tasks end when their connections close.
        stack.callback(server.close)
        targets = dict.fromkeys(("api", "broker"), server.sockets[0].getsockname())
        relay = WebSocketRelay(
            targets,
            proxies=("127.0.0.1/32",),
            clients=harness.clients,
            node_sources=harness.api_limits.relayed_nodes,
            identify=bytes.decode,
        )
        stack.push_async_callback(cancel_and_wait, asyncio.create_task(relay.run(listeners)))
        yield harness
