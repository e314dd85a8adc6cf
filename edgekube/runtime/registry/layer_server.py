"""
Serves the blobs that this board pulls to its neighbours, while they arrive and for some hours after.

A neighbour must show that the registry gave it the same manifest of the same repository: digests, which pods' statuses
tell, are not enough. It sends the blob's `name`; if that is on offer TLS follows, then each side's `proof`, then the blob.
"""

import asyncio
import hmac
import logging
import os
import ssl
from collections import Counter, deque
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from edgekube.lib.aio import Signal, abort

log = logging.getLogger(__name__)

PIECE = 1 << 16
MAC_SIZE = 32
ON_OFFER = b"+"
KEEP_SECONDS = 6 * 3600.0
ANSWER_SECONDS = 15.0
STALL_SECONDS = 120.0
MAX_OFFERS = 256
CONNECTIONS_PER_NEIGHBOUR = 12
_FREE_SPACE_SHARE = 0.1
"""Of the disk's free space, that finished blobs may take."""
_GROWTH_SECONDS = 0.1


@dataclass(frozen=True, slots=True)
class BlobTicket:
    """The right to a blob of `size` bytes."""

    digest: str
    size: int
    secret: bytes

    @property
    def name(self) -> bytes:
        """What the blob is asked for by."""
        return self.proof(b"name", b"")

    def proof(self, role: bytes, certificate: bytes) -> bytes:
        """Return a MAC that is good with the TLS server of that certificate only (as RFC 5929, 4)."""
        return hmac.digest(self.secret, role + certificate, "sha256")


@dataclass(slots=True, eq=False)
class Offer:
    """A blob that this board looks for, is getting, or has. Its file has no name in the end, and goes with the process."""

    ticket: BlobTicket
    to_ask: deque[str] = field(default_factory=deque)
    descriptor: int | None = None
    is_withdrawn: bool = False
    changed: Signal = field(default_factory=Signal)

    def fill_from(self, descriptor: int) -> None:
        """Serve that file as it grows."""
        if not self.is_withdrawn:
            self.descriptor = os.dup(descriptor)
            self.changed.notify()


class LayerServer:
    """Listens at a TCP port while there are offers, for the addresses of `neighbours` alone."""

    def __init__(
        self, neighbours: Callable[[], Collection[str]], port: int, *, certificate: Path, key: Path
    ) -> None:
        self._neighbours = neighbours
        self._port = port
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._tls.minimum_version = ssl.TLSVersion.TLSv1_3
        self._tls.load_cert_chain(certificate, key)
        self._certificate = ssl.PEM_cert_to_DER_cert(certificate.read_text())
        self._offers: dict[bytes, Offer] = {}
        self._connections: Counter[str] = Counter()
        self._server: asyncio.Server | None = None
        self._starting = asyncio.Lock()

    async def offer(self, ticket: BlobTicket, address: str) -> Offer:
        """Announce at this board's address that it is about to get a blob."""
        if known := self._offers.get(ticket.name):
            self.withdraw(known)
        offer = self._offers[ticket.name] = Offer(ticket)
        async with self._starting:
            if self._server is None or self._server.sockets[0].getsockname()[0] != address:
                self._stop()
                try:
                    self._server = await asyncio.start_server(self._accept, address, self._port)
                except OSError as error:
                    log.warning("neighbours get no layers from this board: %s", error)
        return offer

    def finish(self, offer: Offer) -> None:
        """Keep a whole blob for a while, in the place of the oldest if space is short."""
        if offer.descriptor is None or os.fstat(offer.descriptor).st_size != offer.ticket.size:
            self.withdraw(offer)
            return
        asyncio.get_running_loop().call_later(KEEP_SECONDS, self.withdraw, offer)
        disk = os.fstatvfs(offer.descriptor)
        room = disk.f_bavail * disk.f_frsize * _FREE_SPACE_SHARE
        for number, each in enumerate(reversed(tuple(self._offers.values()))):
            room -= each.ticket.size
            is_whole = each.descriptor is not None and os.fstat(each.descriptor).st_size == each.ticket.size
            if is_whole and (room < 0 or number >= MAX_OFFERS):
                self.withdraw(each)

    def withdraw(self, offer: Offer) -> None:
        """End an offer; transfers under way get what is there."""
        if offer.is_withdrawn:
            return
        del self._offers[offer.ticket.name]
        if offer.descriptor is not None:
            # The last close frees the blocks, which takes an SD card seconds.
            asyncio.get_running_loop().run_in_executor(None, os.close, offer.descriptor)
        offer.is_withdrawn = True
        offer.descriptor = None
        offer.changed.notify()
        if not self._offers:
            self._stop()

    def clear(self) -> None:
        """Withdraw all offers."""
        for offer in tuple(self._offers.values()):
            self.withdraw(offer)

    def _stop(self) -> None:
        if self._server is not None:
            self._server.close()
            self._server = None

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        client = (writer.get_extra_info("peername") or ("",))[0]
        self._connections[client] += 1
        try:
            if client in self._neighbours() and self._connections[client] <= CONNECTIONS_PER_NEIGHBOUR:
                with suppress(OSError, EOFError):
                    await self._serve(reader, writer, client)
        finally:
            self._connections -= Counter([client])
            abort(writer.transport)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, client: str) -> None:
        async with asyncio.timeout(ANSWER_SECONDS):
            offer = self._offers.get(await reader.readexactly(MAC_SIZE))
            if offer is None:
                return
            if offer.descriptor is None and client < writer.get_extra_info("sockname")[0]:
                # Of two that look for a blob the lower address goes ahead, and the other waits for it.
                if client not in offer.to_ask:
                    offer.to_ask.appendleft(client)
                return
            writer.write(ON_OFFER)
            await writer.start_tls(self._tls)
            if not hmac.compare_digest(
                await reader.readexactly(MAC_SIZE), offer.ticket.proof(b"want", self._certificate)
            ):
                return
            await offer.changed.until(lambda: offer.descriptor is not None or offer.is_withdrawn)
        if offer.descriptor is not None:
            writer.write(offer.ticket.proof(b"have", self._certificate))
            if await _send(offer, os.dup(offer.descriptor), writer):
                async with asyncio.timeout(STALL_SECONDS):
                    await reader.read(1)


async def _send(offer: Offer, descriptor: int, writer: asyncio.StreamWriter) -> bool:
    """Send a file as it grows, and close it; tell whether it was whole."""
    sent = 0
    try:
        while sent < offer.ticket.size:
            is_over = offer.is_withdrawn or writer.is_closing()
            piece = await asyncio.to_thread(os.pread, descriptor, PIECE, sent)
            if is_over and not piece:
                return False
            writer.write(piece)
            sent += len(piece)
            async with asyncio.timeout(STALL_SECONDS):
                await (writer.drain() if piece else asyncio.sleep(_GROWTH_SECONDS))
    finally:
        await asyncio.to_thread(os.close, descriptor)
    return True
