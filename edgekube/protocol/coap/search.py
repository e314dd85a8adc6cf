"""Lets a new node search its local networks for servers and send a request to join.

The functions in this module do blocking I/O.
"""

import contextlib
import secrets
import select
import socket
import time
from collections.abc import Iterable, Iterator, Sequence

import aiocoap
from aiocoap.numbers import ContentFormat

from edgekube.protocol.base import Disconnected
from edgekube.protocol.coap import protocol

DISCOVERY_ATTEMPTS = 3
"""The number of discovery requests. Several are sent because multicast is not acknowledged."""
GATHER_SECONDS = 0.4
"""The time for collecting answers after each discovery request."""
MAX_SOURCES = 4096
JOIN_TIMEOUTS_SECONDS = (2.0, 6.0)
"""The timeout for the answer after each transmission of a join request (RFC 7252, 4.2)."""


def find_servers(interfaces: Iterable[int]) -> dict[protocol.ServerOffer, str]:
    """Search for edgekube servers on the network interfaces with these indexes.

    This function uses its own sockets, because an aiocoap request ends at the first answer and uses only one
    interface.

    Returns:
        A map from each server's discovery response to that server's IP address, formatted as the host of a
        URI.
    """
    request = aiocoap.Message(
        code=aiocoap.GET, uri_path=protocol.CORE_PATH, uri_query=(f"rt={protocol.RESOURCE_TYPE}",)
    )
    request.mtype = aiocoap.NON
    request.token = secrets.token_bytes(8)
    offers: dict[str, protocol.ServerOffer] = {}
    with contextlib.ExitStack() as stack:
        sockets = []
        for index in interfaces:
            for family in protocol.GROUPS:
                with contextlib.suppress(OSError):  # The kernel lacks IPv6, or the interface is gone.
                    sockets.append(stack.enter_context(protocol.link_socket(family, index, listening=False)))
        for _ in range(DISCOVERY_ATTEMPTS):
            request.mid = secrets.randbits(16)
            for sock in sockets:
                with contextlib.suppress(OSError):  # The interface has no address of this family yet.
                    sock.sendto(request.encode(), (protocol.GROUPS[sock.family], protocol.PORT))
            for host, answer in _answers(sockets, GATHER_SECONDS):
                offer = protocol.ServerOffer.decode(answer.payload) if answer.token == request.token else None
                if offer is not None and len(offers) < MAX_SOURCES:
                    offers[host] = offer
    # IPv4 addresses sort last and therefore win. The server lists this address, and users recognize their
    # boards by the IPv4 one.
    return {offers[host]: host for host in sorted(offers, reverse=True)}


def _answers(sockets: Sequence[socket.socket], seconds: float) -> Iterator[tuple[str, aiocoap.Message]]:
    deadline = time.monotonic() + seconds
    while (remaining := deadline - time.monotonic()) > 0:
        for sock in select.select(sockets, (), (), remaining)[0]:
            try:
                datagram, (host, _port, *scope) = sock.recvfrom(protocol.MAX_DATAGRAM_BYTES)
                if scope:
                    host = f"[{host}%{socket.if_indextoname(scope[1])}]"
            except OSError:
                continue
            if (answer := protocol.decode_message(datagram)) is not None:
                yield host, answer


def post_application(host: str, application: bytes) -> tuple[int, bytes]:
    """Send a join request to a server, and return the HTTP-style status code and JSON of the answer.

    This function does not use aiocoap's client, which decodes and remembers every packet that any host sends
    to its port.

    Raises:
        Disconnected: The server is unreachable or does not answer.
    """
    request = aiocoap.Message(
        code=aiocoap.POST, uri_path=protocol.JOIN_PATH, payload=application, content_format=ContentFormat.JSON
    )
    request.mtype = aiocoap.CON
    request.mid = secrets.randbits(16)
    request.token = secrets.token_bytes(8)
    try:
        family, *_, address = socket.getaddrinfo(
            host.strip("[]"), protocol.PORT, flags=socket.AI_NUMERICHOST
        )[0]
        with socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
            sock.connect(address)
            for seconds in JOIN_TIMEOUTS_SECONDS:
                sock.send(request.encode())
                for _host, answer in _answers([sock], seconds):
                    if answer.token == request.token:
                        return (answer.code >> 5) * 100 + (answer.code & 31), answer.payload
    except OSError as error:
        raise Disconnected(f"coap://{host}: {error}") from error
    raise Disconnected(f"the join request failed at coap://{host}: no answer")
