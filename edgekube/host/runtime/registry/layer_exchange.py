"""Downloads blobs from other nodes on the same LAN, so that only one node pulls an image from the registry.

Manifests always come from the registry, using the pod's own credentials. Neighbors are not trusted. A
transfer is limited to the size in the manifest and must keep a minimum rate. The data is not used until it
matches the digest.
"""

import asyncio
import hashlib
import hmac
import logging
import math
import socket
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import IO

import msgspec

from edgekube.host.runtime.registry.lan import Lan
from edgekube.host.runtime.registry.layer_server import (
    CHUNK_BYTES,
    HANDSHAKE_TIMEOUT_SECONDS,
    MAC_SIZE,
    ON_OFFER,
    STALL_TIMEOUT_SECONDS,
    BlobTicket,
    LayerServer,
    Offer,
)
from edgekube.lib.aio import abort, open_in_thread
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.net.hosts import socket_family
from edgekube.lib.net.tls import unverified_context
from edgekube.lib.problems import EXPECTED
from edgekube.lib.tasks import time_limit, time_limit_at

log = logging.getLogger(__name__)

CONNECT_TIMEOUT_SECONDS = 2.0
SEARCH_TIMEOUT_SECONDS = 30.0
MIN_BYTES_PER_SECOND = 16_000
SKIP_NEIGHBOR_SECONDS = 300.0
"""The time for which a neighbor is skipped after it failed to respond, was too slow or sent wrong data."""
MAX_NEIGHBORS_QUERIED = 64
MAX_TRANSFERS = 3


class _Descriptor(msgspec.Struct, frozen=True):
    digest: str
    size: int


class _Manifest(msgspec.Struct, frozen=True):
    layers: tuple[_Descriptor, ...] = ()


def tickets_of(repository: str, manifest: bytes) -> dict[str, BlobTicket]:
    """Derive the secrets with which nodes download an image's layers from each other.

    Returns:
        A BlobTicket for each layer digest in the manifest. The result is empty for a multi-architecture
        index.
    """
    try:
        layers = decode_json(manifest, _Manifest).layers[:256]
    except MalformedData:
        return {}
    # The manifest must not be the HMAC key. HMAC replaces a long key with its SHA-256 hash, which is the
    # image's public digest.
    secret = hmac.digest(repository.encode(), manifest, "sha256")
    return {
        each.digest: BlobTicket(each.digest, each.size, hmac.digest(secret, each.digest.encode(), "sha256"))
        for each in layers
    }


def query_order(own_address: str, neighbors: Iterable[str]) -> list[str]:
    """Sort the other nodes' IP addresses in the order in which to request a blob from them.

    The order starts with the next address below this node's own. Nodes that pull at the same time then form a
    chain, in which each node serves one other node.
    """
    return sorted(neighbors, key=lambda address: (address < own_address, address), reverse=True)[
        :MAX_NEIGHBORS_QUERIED
    ]


class LayerExchange:
    """Fetches image blobs from other nodes on the LAN, and offers them this node's blobs.

    Temporary files are created in `folder`. The constructor does blocking I/O.
    """

    def __init__(self, lan: Lan, folder: Path) -> None:
        self._lan = lan
        self._folder = folder
        self.server = LayerServer(lan.neighbors, lan.port, certificate=lan.certificate, key=lan.key)
        # The certificate is not verified, because the ticket proofs authenticate both sides.
        self._tls = unverified_context()
        self._skipped_until: dict[str, float] = {}

    @asynccontextmanager
    async def find(
        self, ticket: BlobTicket, fallback_fd: int, *, progress: Callable[[], None]
    ) -> AsyncIterator[IO[bytes] | None]:
        """Try to get an image blob from another node on the LAN, and share it with other nodes.

        Args:
            ticket: The blob's digest and size, and the secret that authorizes the download.
            fallback_fd: The file to which the caller downloads the blob if no other node has it. The blob is
                then shared from this file.
            progress: A function that is called whenever data arrives.

        Yields:
            A file with the verified blob, or None if the caller must download it from the registry.
        """
        offer = await self.server.offer(ticket, self._lan.address())
        file = None
        with ExitStack() as stack:
            stack.callback(lambda: self.server.finish(offer))
            for _ in range(MAX_TRANSFERS):
                file = await self._search(offer, progress)
                if file is not None or offer.descriptor is None:
                    break
                # A new offer makes the nodes that this node was serving start again too.
                offer = await self.server.offer(ticket, self._lan.address())
            if file is None:
                offer.fill_from(fallback_fd)
            yield file and stack.enter_context(file)

    async def _search(self, offer: Offer, progress: Callable[[], None]) -> IO[bytes] | None:
        """Request a blob from the other nodes on the LAN until a node starts to send it.

        Return the downloaded file, or None if no transfer succeeded.
        """
        offer.candidates.extend(query_order(self._lan.address(), self._lan.neighbors()))
        deadline = time.monotonic() + SEARCH_TIMEOUT_SECONDS
        while offer.candidates and offer.descriptor is None and time.monotonic() < deadline:
            address = offer.candidates.popleft()
            if self._skipped_until.get(address, -math.inf) > time.monotonic():
                continue
            try:
                async with self._request(address, offer.ticket) as reader:
                    file = await self._receive(reader, offer, progress)
            except (TimeoutError, MalformedData) as error:
                log.warning(
                    "temporarily not requesting image layers from neighboring node %s: %s",
                    address,
                    str(error) or "too slow",
                    extra=EXPECTED,
                )
                self._skipped_until[address] = time.monotonic() + SKIP_NEIGHBOR_SECONDS
            except (OSError, EOFError) as error:
                log.debug("cannot download the image layer from neighboring node %s: %s", address, error)
            else:
                log.info(
                    "image layer %s (%d bytes) was downloaded from neighboring node %s",
                    offer.ticket.digest,
                    offer.ticket.size,
                    address,
                )
                return file
        return None

    @asynccontextmanager
    async def _request(self, address: str, ticket: BlobTicket) -> AsyncIterator[asyncio.StreamReader]:
        async with time_limit(CONNECT_TIMEOUT_SECONDS):
            reader, writer = await asyncio.open_connection(sock=await self._connect(address))
        try:
            async with time_limit(HANDSHAKE_TIMEOUT_SECONDS):
                writer.write(ticket.name)
                await reader.readexactly(len(ON_OFFER))
                await writer.start_tls(self._tls)
                certificate = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
                writer.write(ticket.proof(b"want", certificate))
                if not hmac.compare_digest(
                    await reader.readexactly(MAC_SIZE), ticket.proof(b"have", certificate)
                ):
                    raise MalformedData(
                        "the neighboring node could not prove that it has the image's manifest"
                    )
            yield reader
        finally:
            abort(writer.transport)

    async def _connect(self, address: str) -> socket.socket:
        """Connect to another node on the LAN without passing through a router.

        Traffic through a router might use a metered internet connection.
        """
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
        algorithm, _, expected_hash = offer.ticket.digest.partition(":")
        checksum = hashlib.new(algorithm)
        remaining_bytes = offer.ticket.size
        loop = asyncio.get_running_loop()
        deadline = loop.time() + STALL_TIMEOUT_SECONDS
        with ExitStack() as stack:
            file = stack.enter_context(await open_in_thread(self._new_file))
            offer.fill_from(file.fileno())

            def add(chunk: bytes) -> None:
                checksum.update(chunk)
                file.write(chunk)
                file.flush()

            while remaining_bytes > 0:
                async with time_limit_at(deadline):
                    chunk = await reader.readexactly(min(remaining_bytes, CHUNK_BYTES))
                await asyncio.to_thread(add, chunk)
                remaining_bytes -= len(chunk)
                deadline = min(
                    deadline + len(chunk) / MIN_BYTES_PER_SECOND, loop.time() + STALL_TIMEOUT_SECONDS
                )
                progress()
            if checksum.hexdigest() != expected_hash:
                raise MalformedData(f"the downloaded layer does not match the digest {offer.ticket.digest}")
            file.seek(0)
            stack.pop_all()
            return file
