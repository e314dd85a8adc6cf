"""Replaces the TLS connections between nodes with connections in memory that obey the injected faults."""

import asyncio
from collections import deque
from functools import partialmethod

from edgekube.agent.kubelet.local_volumes.standby.peers import (
    DEAD_PEER_SECONDS,
    HANDSHAKE_TIMEOUT_SECONDS,
    Peers,
)
from edgekube.agent.kubelet.local_volumes.standby.protocol import Channel, Disconnected
from edgekube.agent.kubelet.local_volumes.standby.receiver import MAX_HANDSHAKES, Receiver
from edgekube.lib.net.connection_limit import FairConnectionLimit
from tests.support.simulation.determinism import now

LATENCY_SECONDS = 0.01
RETRANSMIT_SECONDS = 1


class Wire:
    """One direction of a TCP connection. It is both the stream writer and its transport."""

    def __init__(self, source, target):
        self.reader = asyncio.StreamReader()
        self.transport = self
        self._source = source
        self._target = target
        self._opened_at = now()
        self._worked_at = now()
        self._queue = deque()
        self._is_closed = False
        self._has_ended = False
        self._keep_alive()

    def write(self, data):
        self._queue.append(data)
        asyncio.get_running_loop().call_later(LATENCY_SECONDS, self._deliver)

    async def drain(self):
        await asyncio.sleep(0)

    def is_closing(self):
        return self._is_closed or self._has_ended

    def abort(self):
        self._is_closed = True
        self.write(b"")

    def _keep_alive(self):
        self._deliver()
        if not self._has_ended:
            asyncio.get_running_loop().call_later(RETRANSMIT_SECONDS, self._keep_alive)

    def _deliver(self):
        if self._has_ended:
            return
        if self._source.last_fault("power") > self._opened_at:
            self._queue.clear()
        if self._source.reaches(self._target):
            self._worked_at = now()
            while self._queue:
                self.reader.feed_data(self._queue.popleft())
            self._has_ended = self._is_closed
        else:
            self._has_ended = now() - self._worked_at > DEAD_PEER_SECONDS
        if self._has_ended:
            self.reader.feed_eof()


def install(world):
    listeners = {}
    Peers.connect = partialmethod(_connect, world=world, listeners=listeners)
    Peers.accept = _accept
    Receiver._accept_connections = partialmethod(_listen, world=world, listeners=listeners)


async def _connect(peers, name, *, world, listeners):
    source = world.node_at(peers.key)
    target = world.nodes[name]
    deadline = now() + HANDSHAKE_TIMEOUT_SECONDS
    await asyncio.sleep(LATENCY_SECONDS)
    while not source.reaches(target):
        if now() > deadline:
            raise Disconnected(f"cannot connect to node {name}: no response")
        await asyncio.sleep(RETRANSMIT_SECONDS)
    if target not in listeners or peers.key_of(name) != target.public_key:
        raise Disconnected(f"cannot connect to node {name}: refused")
    outgoing = Wire(source, target)
    incoming = Wire(target, source)
    listeners[target].put_nowait(Channel(outgoing.reader, incoming, peer_key=source.public_key))
    return Channel(incoming.reader, outgoing, peer_key=target.public_key)


async def _accept(_peers, channel, keys):
    if channel.peer_key not in keys:
        channel.close()
        raise ValueError("the client has an unexpected key")
    return channel


async def _listen(receiver, *, world, listeners):
    node = world.node_at(receiver._peers.key)
    backlog = listeners[node] = asyncio.Queue()
    limit = FairConnectionLimit(MAX_HANDSHAKES)
    try:
        async with asyncio.TaskGroup() as group:
            while True:
                channel = await backlog.get()
                group.create_task(receiver._admit(channel, channel.peer_key, limit=limit))
    finally:
        del listeners[node]
        while not backlog.empty():
            backlog.get_nowait().close()
