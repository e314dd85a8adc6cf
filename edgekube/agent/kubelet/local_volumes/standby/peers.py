"""Opens TLS connections in which both nodes prove that they have their keys.

Each Node object has an annotation with the digest of the node's public key, which the node cannot change.
Both sides compare the other's certificate with that digest. No CA, name, address or date is involved, so
copies continue during a CA rotation, and a removed node is refused as soon as its Node is gone.

Python's TLS server accepts only client certificates that it can verify. The client therefore sends its
certificate before the handshake. If the key is expected, the server trusts that certificate for one
connection.
"""

import asyncio
import contextlib
import hashlib
import socket
import ssl
from collections.abc import Callable, Container
from dataclasses import dataclass
from pathlib import Path

from edgekube.agent.kubelet.local_volumes.standby.protocol import Channel, Disconnected
from edgekube.api.edge.board_annotations import KEY_ANNOTATION
from edgekube.api.edge.reserved_ports import VOLUME_COPIES
from edgekube.api.types import core_v1
from edgekube.lib.formats import der
from edgekube.lib.net.tcp_keepalive import socket_options
from edgekube.lib.net.tls import certificate_der, empty_context, ignore_dates
from edgekube.lib.tasks import time_limit

HANDSHAKE_TIMEOUT_SECONDS = 15.0
DEAD_PEER_SECONDS = 60
MAX_CERTIFICATE_BYTES = 4096
ACCEPTED = b"+"


@dataclass(frozen=True, slots=True, kw_only=True)
class Peers:
    """This node's credentials, and a function that returns the Node with a given name."""

    certificate: Path
    key: Path
    find_node: Callable[[str], core_v1.Node | None]
    port: int = VOLUME_COPIES

    def key_of(self, name: str) -> str:
        """Return the digest of a node's public key, or "" if the node is not in the cluster."""
        node = self.find_node(name)
        return node.metadata.annotations.get(KEY_ANNOTATION, "") if node else ""

    async def connect(self, name: str) -> Channel:
        """Connect to a standby node. Raise Disconnected if it is unreachable or has the wrong key."""
        node = self.find_node(name)
        addresses = node.status.addresses if node else ()
        address = next((each.address for each in addresses if each.type == "InternalIP"), "")
        if not address:
            raise Disconnected(f"the address of node {name} is not known")
        try:
            async with time_limit(HANDSHAKE_TIMEOUT_SECONDS):
                return await self._connect(address, self.key_of(name))
        except (OSError, ValueError) as error:
            reason = str(error) or "no response"
            raise Disconnected(f"cannot connect to TCP port {self.port} of node {name}: {reason}") from error

    async def accept(self, sock: socket.socket, keys: Container[str]) -> Channel:
        """Authenticate a client that must have one of `keys`. Raise OSError or ValueError if that fails."""
        loop = asyncio.get_running_loop()
        try:
            key, context = await self._prepare_handshake(_tuned(sock), keys)
        except BaseException:
            sock.close()
            raise
        reader = asyncio.StreamReader()
        protocol = asyncio.StreamReaderProtocol(reader)
        transport, _ = await loop.connect_accepted_socket(lambda: protocol, sock, ssl=context)
        return _verified(reader, asyncio.StreamWriter(transport, protocol, reader, loop), key=key)

    async def _prepare_handshake(
        self, sock: socket.socket, keys: Container[str]
    ) -> tuple[str, ssl.SSLContext]:
        # A buffered reader could pass on plaintext that follows the certificate as if TLS had protected it.
        size = int.from_bytes(await _receive(sock, 2))
        certificate = await _receive(sock, min(size, MAX_CERTIFICATE_BYTES))
        key = key_digest(certificate)
        if key not in keys:
            raise ValueError("the client is not the primary of a volume")
        context = ignore_dates(await asyncio.to_thread(self._context, is_server=True))
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        context.num_tickets = 0
        context.load_verify_locations(cadata=certificate)
        await asyncio.get_running_loop().sock_sendall(sock, ACCEPTED)
        return key, context

    async def _connect(self, address: str, key: str) -> Channel:
        loop = asyncio.get_running_loop()
        context = await asyncio.to_thread(self._context, is_server=False)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE  # `_verified` checks the key.
        certificate = certificate_der(await asyncio.to_thread(self.certificate.read_bytes))
        with contextlib.ExitStack() as cleanup:
            sock = cleanup.enter_context(socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET))
            sock.settimeout(0)
            await loop.sock_connect(_tuned(sock), (address, self.port))
            await loop.sock_sendall(sock, len(certificate).to_bytes(2) + certificate)
            if await loop.sock_recv(sock, 1) != ACCEPTED:
                raise ValueError("it does not accept this node as the primary of a volume")
            cleanup.pop_all()
        return _verified(*await asyncio.open_connection(sock=sock, ssl=context, server_hostname=""), key=key)

    def _context(self, *, is_server: bool) -> ssl.SSLContext:
        context = empty_context(is_server=is_server)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.load_cert_chain(self.certificate, self.key)
        return context


def key_digest(certificate: bytes) -> str:
    """Return the SHA-256 digest of a DER certificate's public key. Raise ValueError if it is malformed."""
    return hashlib.sha256(der.public_key(certificate)).hexdigest()


def _verified(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, key: str) -> Channel:
    channel = Channel(reader, writer, peer_key=key)
    tls = writer.get_extra_info("ssl_object")
    with contextlib.suppress(ValueError):
        if tls is not None and key_digest(tls.getpeercert(binary_form=True) or b"") == key:
            return channel
    channel.close()
    raise ValueError("the machine at that address does not have the node's key")


def _tuned(sock: socket.socket) -> socket.socket:
    for option in (*socket_options(DEAD_PEER_SECONDS), (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)):
        sock.setsockopt(*option)
    return sock


async def _receive(sock: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (more := await asyncio.get_running_loop().sock_recv(sock, size - len(data))):
            raise ConnectionResetError
        data += more
    return data
