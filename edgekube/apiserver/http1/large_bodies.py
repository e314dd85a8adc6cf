"""Large bodies are compressed and written piece by piece, so that other requests are answered meanwhile."""

import asyncio
import zlib
from collections.abc import AsyncIterator, Mapping
from typing import Any

from edgekube.apiserver.http1.headers import entity_headers
from edgekube.apiserver.request import Response

WRITE_BYTES = 120 * 1024
"""
Bytes written at once: what is copied and encrypted piece by piece stays in the processor's cache. A piece
ends with an item, and should still fit two of the kernel's segments of 64 KiB.
"""
WRITES_PER_TURN = 4
GZIP_MIN_BYTES = 128 * 1024
"""Bytes from which an answer is compressed, if the client takes that (Kubernetes compresses from 128 KiB)."""
GZIP_WBITS = 16 + zlib.MAX_WBITS
DRAIN_SECONDS, DRAIN_POLL_SECONDS = 60.0, 0.02


async def pieces_of(response: Response, length: int) -> AsyncIterator[bytes | memoryview]:
    """Yield a body of `length` bytes in pieces, a few in each turn of the event loop."""
    for number, piece in enumerate(response.slices(length // WRITE_BYTES or 1)):
        if number % WRITES_PER_TURN == 0:
            await asyncio.sleep(0)
        yield piece


async def compressed_headers(
    response: Response, asked: Mapping[str, str], *, length: int
) -> tuple[list[tuple[str, str]], int]:
    """Compress a large body if the client accepts gzip; return the response's headers and its new length."""
    headers = entity_headers(response)
    if "gzip" not in asked.get("accept-encoding", "") or length < GZIP_MIN_BYTES:
        return headers, length
    if any(name == "Content-Encoding" for name, _ in headers):
        return headers, length
    response.body = await asyncio.to_thread(_gzip, response, length)
    return [*headers, ("Content-Encoding", "gzip")], response.length


def _gzip(response: Response, length: int) -> bytes:
    compressor = _compressor()
    pieces = response.slices(length // (WRITE_BYTES * WRITES_PER_TURN) or 1)
    return b"".join([*map(compressor.compress, pieces), compressor.flush()])


def _compressor() -> Any:
    """Go's and Python's clients all accept gzip, which is most of what their lists cost; zlib-ng halves that cost."""
    try:
        from zlib_ng import zlib_ng  # noqa: PLC0415 - small clusters have no large answers
    except ImportError:  # It has no wheel for 32-bit ARM.
        return zlib.compressobj(1, wbits=GZIP_WBITS)
    # Its level 2 makes about as few bytes as zlib's 1.
    return zlib_ng.compressobj(2, wbits=GZIP_WBITS)


async def drain(transport: asyncio.Transport) -> bool:
    """Wait for the next turn, and until the client has taken most of what was written; False if it does not."""
    await asyncio.sleep(0)
    # A transport tells only its protocol, which may be aiohttp's.
    for _ in range(int(DRAIN_SECONDS / DRAIN_POLL_SECONDS)):
        if transport.is_closing() or transport.get_write_buffer_size() <= WRITE_BYTES:
            return True
        await asyncio.sleep(DRAIN_POLL_SECONDS)
    return False
