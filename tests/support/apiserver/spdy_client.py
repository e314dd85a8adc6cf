"""A low-level SPDY/3.1 client that gives a test full control over the frames it sends and receives."""

import asyncio
import struct
import zlib
from contextlib import asynccontextmanager

from edgekube.apiserver.streams import spdy

WAIT = 30


def syn(stream, headers, deflate):
    """Return a SYN_STREAM frame that opens the stream with these headers."""
    block = struct.pack(">I", len(headers))
    for name, value in headers.items():
        for word in (name.encode(), value.encode()):
            block += struct.pack(">I", len(word)) + word
    packed = deflate.compress(block) + deflate.flush(zlib.Z_SYNC_FLUSH)
    body = struct.pack(">IIBB", stream, 0, 0, 0) + packed
    return struct.pack(">HHI", 0x8003, 1, len(body)) + body


class SpdyClient:
    """The client side of one connection that was upgraded to SPDY."""

    def __init__(self, reader, writer, head):
        self._reader = reader
        self._writer = writer
        self.head = head
        """The status line and headers of the upgrade response."""
        self._deflate = zlib.compressobj(zdict=spdy.DICTIONARY)
        self.streams = {}

    def open(self, *kinds):
        for kind in kinds:
            number = 2 * len(self.streams) + 1
            self.streams[kind] = number
            self._writer.write(syn(number, {"streamType": kind}, self._deflate))

    def send(self, kind, data, *, fin=False):
        self._writer.write(spdy.data(self.streams[kind], data, fin=fin))

    def write(self, raw):
        self._writer.write(raw)

    def abort(self):
        self._writer.transport.abort()

    async def read_all(self):
        """Read until the error, stdout and stderr streams have ended.

        Returns:
            The data received for each stream type, and a list of the frames that carried no stream data.
        """
        received = {}
        others = []
        connection = spdy.SpdyConnection()
        open_streams = {self.streams[kind] for kind in ("error", "stdout", "stderr") if kind in self.streams}
        async with asyncio.timeout(WAIT):
            while open_streams and (data := await self._reader.read(65536)):
                for event in connection.feed(data):
                    if isinstance(event, spdy.DataReceived):
                        received[event.stream] = received.get(event.stream, b"") + event.data
                        if event.fin:
                            open_streams.discard(event.stream)
                    else:
                        others.append(event)
        names = {number: kind for kind, number in self.streams.items()}
        return {names[number]: data for number, data in received.items() if data}, others


@asynccontextmanager
async def spdy_connection(port, path, *protocols):
    """Request an upgrade to SPDY with the given stream protocols, and yield the client."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    lines = [
        f"POST {path} HTTP/1.1",
        "Host: x",
        "Connection: Upgrade",
        "Upgrade: SPDY/3.1",
        "Content-Length: 0",
    ]
    lines += [f"X-Stream-Protocol-Version: {protocol}" for protocol in protocols]
    writer.write("\r\n".join([*lines, "", ""]).encode())
    head = (await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), WAIT)).decode()
    try:
        yield SpdyClient(reader, writer, head)
    finally:
        writer.close()
