"""Helpers that send raw HTTP requests to a listening API server."""

import asyncio
import contextlib
import socket

import msgspec

MAPS = "/api/v1/namespaces/default/configmaps"

TOKEN = "Authorization: Bearer admin-token\r\n"


def request(method, path, body=b"", *, more="", version="1.1"):
    length = f"Content-Length: {len(body)}\r\n" if body else ""
    return f"{method} {path} HTTP/{version}\r\nHost: x\r\n{TOKEN}{more}{length}\r\n".encode() + body


class Client:
    def __init__(self, reader, writer):
        self.reader = reader
        self.writer = writer

    async def answer(self):
        """Read one response, and return its status code, lowercase headers and decoded JSON body."""
        head = (await self.reader.readuntil(b"\r\n\r\n")).decode()
        code = int(head.split()[1])
        headers = head.lower()
        length = headers.partition("\r\ncontent-length: ")[2].partition("\r\n")[0]
        body = await self.reader.readexactly(int(length)) if length else b""
        return code, headers, msgspec.json.decode(body) if body else None


@contextlib.asynccontextmanager
async def listening(server):
    """Serve plain HTTP on a free port, and yield a function that opens a connection to it."""
    listening = socket.create_server(("127.0.0.1", 0), backlog=512)
    serving = asyncio.create_task(server.serve([listening], None))
    writers = []

    async def connect(address="127.0.0.1"):
        reader, writer = await asyncio.open_connection(
            *listening.getsockname(), limit=1 << 24, local_addr=(address, 0)
        )
        writers.append(writer)
        return Client(reader, writer)

    try:
        async with asyncio.timeout(20):
            yield connect
    finally:
        for writer in writers:
            writer.close()
        serving.cancel()
        await asyncio.wait([serving])
        listening.close()


LONG_FIELDS = b"X: %b\r\n" % (b"a" * 8000) * 100
