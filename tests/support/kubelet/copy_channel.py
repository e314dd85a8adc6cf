"""A connection for standby copies whose other end is a list of messages."""

import asyncio
from unittest.mock import Mock

import msgspec

from edgekube.agent.kubelet.local_volumes.standby.protocol import Channel


class ScriptedChannel(Channel):
    """Receives the given messages and then the end of the connection. `sent` holds the sent messages."""

    def __init__(self, *messages, peer_key="primary"):
        reader = asyncio.StreamReader()
        for data in map(msgspec.msgpack.encode, messages):
            reader.feed_data(len(data).to_bytes(4) + data)
        reader.feed_eof()
        super().__init__(reader, Mock(), peer_key=peer_key)
        self.sent = []

    async def send(self, message):
        self.sent.append(message)
