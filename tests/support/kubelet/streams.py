"""An in-memory stream for exec, attach, log and port-forward requests to the kubelet."""

import asyncio
import json

from edgekube.protocol.base import ERROR, StreamClosed, StreamRequest


class Pipe:
    """The node's end of a stream. The test writes to `inbox` and reads from `sent`."""

    def __init__(self):
        self.inbox = asyncio.Queue()
        self.sent = []
        self.closed = asyncio.Event()

    async def send(self, channel, data):
        if self.closed.is_set():
            raise StreamClosed("closed")
        self.sent.append((channel, data))

    async def receive(self):
        return await self.inbox.get()

    async def close(self, reason=""):
        self.closed.set()

    def of(self, channel):
        return b"".join(data for number, data in self.sent if number == channel)

    def status(self):
        return json.loads(self.of(ERROR))


async def serve(harness, pipe, **request):
    stream_request = StreamRequest(namespace="default", pod="web", uid="uid-web", **request)
    async with asyncio.timeout(60):
        await harness.kubelet.stream_handler(stream_request, pipe)
