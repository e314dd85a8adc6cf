"""
TLS handshakes, a few in each turn of the event loop: each costs milliseconds, and a stranger chooses their moment.

What is paced is every read, not the beginning: who stalls holds no place that others wait for.
"""

import asyncio
import asyncio.sslproto
import socket
import ssl
import sys
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, cast

from edgekube.lib.aio import Signal

TLS_HANDSHAKE_SECONDS = 10.0
"""Seconds a client has to finish the TLS handshake."""
TURN_SECONDS = 0.0005
"""CPU time after which no further step of a handshake begins in the same turn."""
STEP_BYTES = 16 * 1024


class HandshakeQueue:
    """Runs the steps of handshakes; the addresses that they come from take turns."""

    def __init__(self) -> None:
        self._waiting: dict[str, deque[Callable[[], None]]] = {}
        self._added = self._done = 0
        self._progress = Signal()

    def add(self, owner: str, step: Callable[[], None]) -> None:
        """Run `step` in a later turn."""
        if not self._waiting:
            asyncio.get_running_loop().call_soon(self._run)
        self._waiting.setdefault(owner, deque()).append(step)
        self._added += 1

    async def catch_up(self) -> None:
        """Return when as many steps have run as wait now."""
        added = self._added
        await self._progress.until(lambda: self._done >= added)

    def _run(self) -> None:
        deadline = time.thread_time() + TURN_SECONDS
        try:
            while self._waiting:
                owner = next(iter(self._waiting))
                steps = self._waiting.pop(owner)
                step = steps.popleft()
                if steps:
                    self._waiting[owner] = steps
                self._done += 1
                step()
                if time.thread_time() >= deadline:
                    break
        finally:
            self._progress.notify()
            if self._waiting:
                asyncio.get_running_loop().call_soon(self._run)


class _Handshake(asyncio.BufferedProtocol):
    """Stands between a connection and its TLS protocol until `done`; what it reads waits for its turn."""

    def __init__(
        self, tls: Callable[[], asyncio.BufferedProtocol], enqueue: Callable[[Callable[[], None]], None], *,
        done: asyncio.Future[None],
    ) -> None:  # fmt: skip
        self._new_tls, self._enqueue, self._done = tls, enqueue, done
        self._tls: asyncio.BufferedProtocol | None = None
        self._buffer = bytearray()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def get_buffer(self, _sizehint: int) -> bytearray:
        self._buffer = bytearray(STEP_BYTES)
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        if nbytes:
            self._transport.pause_reading()
            self._enqueue(partial(self._step, self._buffer[:nbytes]))

    def connection_lost(self, exc: Exception | None) -> None:
        error = exc or ConnectionResetError("closed during the handshake")
        if self._tls is not None:
            self._tls.connection_lost(error)
        if not self._done.done():
            self._done.set_exception(error)

    def _step(self, data: bytearray) -> None:
        if self._done.done() or self._transport.is_closing():
            return
        if self._tls is None:
            self._tls = self._new_tls()
            self._tls.connection_made(self._transport)
        # A request may follow the handshake's last message: TLS must own the connection by then.
        self._read_into(self._tls)
        memoryview(self._tls.get_buffer(len(data)))[: len(data)] = data
        self._tls.buffer_updated(len(data))
        if not self._done.done() and not self._transport.is_closing():
            self._read_into(self)

    def _read_into(self, protocol: asyncio.BufferedProtocol) -> None:
        self._transport.pause_reading()
        self._transport.set_protocol(protocol)
        self._transport.resume_reading()


async def accept_tls(
    sock: socket.socket, protocols: Callable[[], asyncio.Protocol], *, context: ssl.SSLContext,
    enqueue: Callable[[Callable[[], None]], None],
) -> None:  # fmt: skip
    """Do what `loop.connect_accepted_socket` does, with each step of the handshake given to `enqueue`; raises OSError."""
    loop = asyncio.get_running_loop()
    done: asyncio.Future[None] = loop.create_future()

    def tls() -> Any:
        return _tls_protocol(loop)(loop, protocols(), context, done, server_side=True)

    transport = None
    try:
        transport, _ = await loop.connect_accepted_socket(lambda: _Handshake(tls, enqueue, done=done), sock)
        async with asyncio.timeout(TLS_HANDSHAKE_SECONDS):
            await done
    except BaseException:
        done.cancel()
        if transport is None:
            sock.close()
        else:
            transport.abort()
        raise


def _tls_protocol(loop: asyncio.AbstractEventLoop) -> Any:
    """Return the loop's own class of TLS protocols; uvloop's is compiled."""
    uvloop = sys.modules.get("uvloop")
    return (
        uvloop.loop.SSLProtocol if uvloop and isinstance(loop, uvloop.Loop) else asyncio.sslproto.SSLProtocol
    )
