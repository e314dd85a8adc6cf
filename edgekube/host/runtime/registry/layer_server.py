"""Serves the image blobs that this node pulls to other nodes on the LAN.

A blob is served during its download and for some hours afterward.

The requesting node must prove that the registry gave it the same manifest for the same repository. Knowing a
digest is not enough, because digests are visible in pod statuses. Both nodes therefore derive a secret (a
`BlobTicket`) from the manifest.

The client first sends the ticket's `name`. If the server has that blob, both sides start TLS and exchange the
ticket's `proof`. The server then sends the blob.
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
from edgekube.lib.net.servers import start_server
from edgekube.lib.net.tls import certificate_der, empty_context
from edgekube.lib.tasks import time_limit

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
    """A secret that lets a node download one image blob of `size` bytes from another node.

    The secret is derived from the image's manifest.
    """

    digest: str
    size: int
    secret: bytes

    @property
    def name(self) -> bytes:
        """The opaque identifier with which another node requests this image blob."""
        return self.proof(b"name", b"")

    def proof(self, role: bytes, certificate: bytes) -> bytes:
        """Return a MAC which proves that the sender knows the secret for downloading this blob.

        The MAC is valid only on connections to the TLS server with this certificate (RFC 5929, section 4).
        """
        return hmac.digest(self.secret, role + certificate, "sha256")


@dataclass(slots=True, eq=False)
class Offer:
    """An image blob that this node shares with other nodes on the LAN.

    The node may still be searching for the blob or downloading it. The blob's file is unlinked after the
    pull, so the file disappears when the process exits.
    """

    ticket: BlobTicket
    candidates: deque[str] = field(default_factory=deque)
    descriptor: int | None = None
    is_withdrawn: bool = False
    changed: Signal = field(default_factory=Signal)

    def fill_from(self, descriptor: int) -> None:
        """Start serving the image blob to other nodes from this file descriptor.

        The download of the blob does not need to be finished.
        """
        if not self.is_withdrawn:
            self.descriptor = os.dup(descriptor)
            self.changed.notify()


class LayerServer:
    """A TCP server that sends image blobs to other nodes on the LAN.

    It serves only the IP addresses that `neighbors` returns, and listens only while it has a blob to share.
    """

    def __init__(
        self, neighbors: Callable[[], Collection[str]], port: int, *, certificate: Path, key: Path
    ) -> None:
        self._neighbors = neighbors
        self._port = port
        self._tls = empty_context(is_server=True)
        self._tls.minimum_version = ssl.TLSVersion.TLSv1_3
        self._tls.load_cert_chain(certificate, key)
        self._certificate = certificate_der(certificate.read_bytes())
        self._offers: dict[bytes, Offer] = {}
        self._connections: Counter[str] = Counter()
        self._server: asyncio.Server | None = None
        self._starting = asyncio.Lock()

    async def offer(self, ticket: BlobTicket, address: str) -> Offer:
        """Start sharing an image blob that this node is about to download.

        This node's blob server starts to listen on `address` if it is not listening yet.
        """
        if previous := self._offers.get(ticket.name):
            self.withdraw(previous)
        offer = self._offers[ticket.name] = Offer(ticket)
        async with self._starting:
            if self._server is None or self._server.sockets[0].getsockname()[0] != address:
                self._stop()
                try:
                    self._server = await start_server(self._accept, address, port=self._port)
                except OSError as error:
                    log.warning("cannot share layers with neighboring nodes: %s", error)
        return offer

    def finish(self, offer: Offer) -> None:
        """Keep a downloaded blob available to other nodes for KEEP_SECONDS.

        If disk space is short, the oldest blobs are dropped. If the download is incomplete, the blob is no
        longer served.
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
        """Stop sharing an image blob with other nodes.

        Transfers in progress still receive the data that has already been downloaded.
        """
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
        """Stop sharing all image blobs with other nodes."""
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
        async with time_limit(HANDSHAKE_TIMEOUT_SECONDS):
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
                async with time_limit(STALL_TIMEOUT_SECONDS):
                    await reader.read(1)


async def _send(offer: Offer, descriptor: int, writer: asyncio.StreamWriter) -> bool:
    """Send a blob to another node, even while the blob's file is still being written.

    The file descriptor is closed afterward. Return whether the whole blob was sent.
    """
    sent = 0
    try:
        while sent < offer.ticket.size:
            is_over = offer.is_withdrawn or writer.is_closing()
            chunk = await asyncio.to_thread(os.pread, descriptor, CHUNK_BYTES, sent)
            if is_over and not chunk:
                return False
            writer.write(chunk)
            sent += len(chunk)
            async with time_limit(STALL_TIMEOUT_SECONDS):
                await (writer.drain() if chunk else asyncio.sleep(_GROWTH_POLL_SECONDS))
    finally:
        await asyncio.to_thread(os.close, descriptor)
    return True
