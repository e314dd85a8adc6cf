"""Serves the blobs that this node pulls to its LAN neighbors, during the download and for some hours after.

A neighbor must prove that the registry gave it the same manifest for the same repository. Knowing a digest is
not enough, because digests are visible in pod statuses.

The client first sends the ticket's `name`. If the server offers that blob, both sides start TLS and exchange
their `proof`. The server then sends the blob.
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

CHUNK_BYTES = 1 << 16
MAC_SIZE = 32
ON_OFFER = b"+"
KEEP_SECONDS = 6 * 3600.0
HANDSHAKE_TIMEOUT_SECONDS = 15.0
STALL_TIMEOUT_SECONDS = 120.0
MAX_OFFERS = 256
CONNECTIONS_PER_NEIGHBOR = 12
_FREE_SPACE_SHARE = 0.1
"""The fraction of the free disk space that completed blobs may use."""
_GROWTH_POLL_SECONDS = 0.1


@dataclass(frozen=True, slots=True)
class BlobTicket:
    """A secret, derived from an image's manifest, that authorizes access to one blob of `size` bytes."""

    digest: str
    size: int
    secret: bytes

    @property
    def name(self) -> bytes:
        """The opaque identifier with which a client requests the blob."""
        return self.proof(b"name", b"")

    def proof(self, role: bytes, certificate: bytes) -> bytes:
        """Return a MAC that is valid only for the TLS server with this certificate (RFC 5929, section 4)."""
        return hmac.digest(self.secret, role + certificate, "sha256")


@dataclass(slots=True, eq=False)
class Offer:
    """A blob that this node is searching for, is downloading or already has.

    Its file is unlinked after the pull, so it disappears when the process exits.
    """

    ticket: BlobTicket
    candidates: deque[str] = field(default_factory=deque)
    descriptor: int | None = None
    is_withdrawn: bool = False
    changed: Signal = field(default_factory=Signal)

    def fill_from(self, descriptor: int) -> None:
        """Serve the blob from this file descriptor while the file is still being written."""
        if not self.is_withdrawn:
            self.descriptor = os.dup(descriptor)
            self.changed.notify()


class LayerServer:
    """A TCP server that sends blobs to the addresses that `neighbors` returns.

    It listens only while there is at least one offer.
    """

    def __init__(
        self, neighbors: Callable[[], Collection[str]], port: int, *, certificate: Path, key: Path
    ) -> None:
        self._neighbors = neighbors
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
        """Offer a blob that this node is about to download, and listen on `address` if necessary."""
        if previous := self._offers.get(ticket.name):
            self.withdraw(previous)
        offer = self._offers[ticket.name] = Offer(ticket)
        async with self._starting:
            if self._server is None or self._server.sockets[0].getsockname()[0] != address:
                self._stop()
                try:
                    self._server = await asyncio.start_server(self._accept, address, self._port)
                except OSError as error:
                    log.warning("cannot share layers with neighboring nodes: %s", error)
        return offer

    def finish(self, offer: Offer) -> None:
        """Keep offering a complete blob for KEEP_SECONDS, evicting the oldest ones if space is short.

        An incomplete blob is withdrawn.
        """
        if offer.descriptor is None or os.fstat(offer.descriptor).st_size != offer.ticket.size:
            self.withdraw(offer)
            return
        asyncio.get_running_loop().call_later(KEEP_SECONDS, self.withdraw, offer)
        disk = os.fstatvfs(offer.descriptor)
        free_bytes = disk.f_bavail * disk.f_frsize * _FREE_SPACE_SHARE
        for number, each in enumerate(reversed(tuple(self._offers.values()))):
            free_bytes -= each.ticket.size
            is_complete = (
                each.descriptor is not None and os.fstat(each.descriptor).st_size == each.ticket.size
            )
            if is_complete and (free_bytes < 0 or number >= MAX_OFFERS):
                self.withdraw(each)

    def withdraw(self, offer: Offer) -> None:
        """Withdraw an offer. Transfers in progress still receive the data that has been written."""
        if offer.is_withdrawn:
            return
        del self._offers[offer.ticket.name]
        if offer.descriptor is not None:
            # The last close frees the file's blocks, which can take seconds on an SD card.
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
            if client in self._neighbors() and self._connections[client] <= CONNECTIONS_PER_NEIGHBOR:
                with suppress(OSError, EOFError):
                    await self._serve(reader, writer, client)
        finally:
            self._connections -= Counter([client])
            abort(writer.transport)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, client: str) -> None:
        async with asyncio.timeout(HANDSHAKE_TIMEOUT_SECONDS):
            offer = self._offers.get(await reader.readexactly(MAC_SIZE))
            if offer is None:
                return
            if offer.descriptor is None and client < writer.get_extra_info("sockname")[0]:
                # If two nodes search for the same blob, the one with the lower address goes first and the
                # other waits for it.
                if client not in offer.candidates:
                    offer.candidates.appendleft(client)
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
                async with asyncio.timeout(STALL_TIMEOUT_SECONDS):
                    await reader.read(1)


async def _send(offer: Offer, descriptor: int, writer: asyncio.StreamWriter) -> bool:
    """Send a file while it is being written, then close it. Return whether all of it was sent."""
    sent = 0
    try:
        while sent < offer.ticket.size:
            is_over = offer.is_withdrawn or writer.is_closing()
            chunk = await asyncio.to_thread(os.pread, descriptor, CHUNK_BYTES, sent)
            if is_over and not chunk:
                return False
            writer.write(chunk)
            sent += len(chunk)
            async with asyncio.timeout(STALL_TIMEOUT_SECONDS):
                await (writer.drain() if chunk else asyncio.sleep(_GROWTH_POLL_SECONDS))
    finally:
        await asyncio.to_thread(os.close, descriptor)
    return True
