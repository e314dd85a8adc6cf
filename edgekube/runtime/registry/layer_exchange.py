"""
Gets blobs from boards of the same LAN, so that one of them pulls an image for all.

Manifests always come from the registry, by the pod's own login. A neighbour is not believed: what it sends is bounded
by the manifest's size and by a least rate, and nothing reads it before it matches the digest.
"""

import asyncio
import hashlib
import hmac
import logging
import math
import socket
import ssl
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import IO

import msgspec

from edgekube.lib.aio import abort
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.net.hosts import socket_family
from edgekube.runtime.registry.lan import Lan
from edgekube.runtime.registry.layer_server import (
    ANSWER_SECONDS,
    MAC_SIZE,
    ON_OFFER,
    PIECE,
    STALL_SECONDS,
    BlobTicket,
    LayerServer,
    Offer,
)

log = logging.getLogger(__name__)

CONNECT_SECONDS = 2.0
SEARCH_SECONDS = 30.0
LEAST_BYTES_PER_SECOND = 16_000
SHUN_SECONDS = 300.0
"""For which a neighbour is not asked after it was silent, too slow, or wrong."""
MAX_ASKED = 64
MAX_TRANSFERS = 3


class _Descriptor(msgspec.Struct, frozen=True):
    digest: str
    size: int


class _Manifest(msgspec.Struct, frozen=True):
    layers: tuple[_Descriptor, ...] = ()


def tickets_of(repository: str, manifest: bytes) -> dict[str, BlobTicket]:
    """Return the tickets of a manifest's layers by digest; none for an index."""
    try:
        layers = decode_json(manifest, _Manifest).layers[:256]
    except MalformedData:
        return {}
    # The manifest must not be the key: HMAC replaces a long key by its SHA-256, which is the image's public digest.
    secret = hmac.digest(repository.encode(), manifest, "sha256")
    return {
        each.digest: BlobTicket(each.digest, each.size, hmac.digest(secret, each.digest.encode(), "sha256"))
        for each in layers
    }


def asking_order(own: str, neighbours: Iterable[str]) -> list[str]:
    """Return the next lower address first: boards that pull at once form a chain, and each serves one."""
    return sorted(neighbours, key=lambda address: (address < own, address), reverse=True)[:MAX_ASKED]


class LayerExchange:
    """This board's part; files are made in `folder`. Making it blocks."""

    def __init__(self, lan: Lan, folder: Path) -> None:
        self._lan = lan
        self._folder = folder
        self.server = LayerServer(lan.neighbours, lan.port, certificate=lan.certificate, key=lan.key)
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        # The proofs authenticate both sides.
        self._tls.check_hostname = False
        self._tls.verify_mode = ssl.CERT_NONE
        self._shunned: dict[str, float] = {}

    @asynccontextmanager
    async def find(
        self, ticket: BlobTicket, own: int, *, progress: Callable[[], None]
    ) -> AsyncIterator[IO[bytes] | None]:
        """Yield a file with the verified blob; or None: the caller then fetches it for all, into the descriptor `own`."""
        offer = await self.server.offer(ticket, self._lan.address())
        file = None
        with ExitStack() as stack:
            stack.callback(lambda: self.server.finish(offer))
            for _ in range(MAX_TRANSFERS):
                file = await self._search(offer, progress)
                if file is not None or offer.descriptor is None:
                    break
                # Those that this board served begin anew as well.
                offer = await self.server.offer(ticket, self._lan.address())
            if file is None:
                offer.fill_from(own)
            yield file and stack.enter_context(file)

    async def _search(self, offer: Offer, progress: Callable[[], None]) -> IO[bytes] | None:
        """Ask neighbours until one begins to send; return the file if that ends well."""
        offer.to_ask.extend(asking_order(self._lan.address(), self._lan.neighbours()))
        deadline = time.monotonic() + SEARCH_SECONDS
        while offer.to_ask and offer.descriptor is None and time.monotonic() < deadline:
            address = offer.to_ask.popleft()
            if self._shunned.get(address, -math.inf) > time.monotonic():
                continue
            try:
                async with self._request(address, offer.ticket) as reader:
                    file = await self._receive(reader, offer, progress)
            except (TimeoutError, MalformedData) as error:
                log.warning(
                    "neighbour %s is not asked for layers for a while: %s", address, str(error) or "too slow"
                )
                self._shunned[address] = time.monotonic() + SHUN_SECONDS
            except (OSError, EOFError) as error:
                log.debug("no layer from %s: %s", address, error)
            else:
                log.info(
                    "layer %s (%d bytes) came from neighbour %s",
                    offer.ticket.digest,
                    offer.ticket.size,
                    address,
                )
                return file
        return None

    @asynccontextmanager
    async def _request(self, address: str, ticket: BlobTicket) -> AsyncIterator[asyncio.StreamReader]:
        async with asyncio.timeout(CONNECT_SECONDS):
            reader, writer = await asyncio.open_connection(sock=await self._connect(address))
        try:
            async with asyncio.timeout(ANSWER_SECONDS):
                writer.write(ticket.name)
                await reader.readexactly(len(ON_OFFER))
                await writer.start_tls(self._tls)
                certificate = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
                writer.write(ticket.proof(b"want", certificate))
                if not hmac.compare_digest(
                    await reader.readexactly(MAC_SIZE), ticket.proof(b"have", certificate)
                ):
                    raise MalformedData("it does not have the image's manifest")
            yield reader
        finally:
            abort(writer.transport)

    async def _connect(self, address: str) -> socket.socket:
        """Connect without passing a router: the link behind one may be paid for."""
        with ExitStack() as stack:
            family = socket_family(address)
            tcp = stack.enter_context(socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
            if family == socket.AF_INET6:
                tcp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS, 1)
            tcp.setsockopt(socket.SOL_SOCKET, socket.SO_DONTROUTE, 1)
            tcp.bind((self._lan.address(), 0))
            await asyncio.get_running_loop().sock_connect(tcp, (address, self._lan.port))
            stack.pop_all()
            return tcp

    def _new_file(self) -> IO[bytes]:
        return tempfile.TemporaryFile(dir=self._folder)

    async def _receive(
        self, reader: asyncio.StreamReader, offer: Offer, progress: Callable[[], None]
    ) -> IO[bytes]:
        algorithm, _, wanted = offer.ticket.digest.partition(":")
        checksum = hashlib.new(algorithm)
        left = offer.ticket.size
        loop = asyncio.get_running_loop()
        due = loop.time() + STALL_SECONDS
        with ExitStack() as stack:
            file = stack.enter_context(await asyncio.to_thread(self._new_file))
            offer.fill_from(file.fileno())

            def add(piece: bytes) -> None:
                checksum.update(piece)
                file.write(piece)
                file.flush()

            while left > 0:
                async with asyncio.timeout_at(due):
                    piece = await reader.readexactly(min(left, PIECE))
                await asyncio.to_thread(add, piece)
                left -= len(piece)
                due = min(due + len(piece) / LEAST_BYTES_PER_SECOND, loop.time() + STALL_SECONDS)
                progress()
            if checksum.hexdigest() != wanted:
                raise MalformedData(f"its content does not match {offer.ticket.digest}")
            file.seek(0)
            stack.pop_all()
            return file
