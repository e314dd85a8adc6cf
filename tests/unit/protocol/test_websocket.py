"""Tests when one end of a WebSocket considers the other end offline."""

import asyncio

import pytest
from wsproto import ConnectionType, WSConnection
from wsproto.events import AcceptConnection, Pong, Request

from edgekube.protocol.websocket import WebSocket


@pytest.mark.looptime
async def test_connection_fails_45_seconds_after_the_last_frame():
    loop = asyncio.get_running_loop()
    peer = WSConnection(ConnectionType.CLIENT)
    incoming = asyncio.StreamReader()

    async def write(data):
        peer.receive_data(data)

    websocket = WebSocket(ConnectionType.SERVER, read=incoming.read, write=write)
    incoming.feed_data(peer.send(Request("example.com", "/api")))
    await websocket.receive()
    await websocket.send(AcceptConnection())
    for seconds in (44, 88, 134):
        loop.call_later(seconds, incoming.feed_data, peer.send(Pong()))
    assert [await websocket.receive(), await websocket.receive()] == [Pong(), Pong()]
    with pytest.raises(TimeoutError):
        await websocket.receive()
