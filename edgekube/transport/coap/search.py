"""The board's end: asks every LAN for servers, and leaves an application. Blocking."""

import contextlib
import secrets
import select
import socket
import time
from collections.abc import Iterable, Iterator, Sequence

import aiocoap
from aiocoap.numbers import ContentFormat

from edgekube.transport.base import Disconnected
from edgekube.transport.coap import link

QUESTIONS = 3
GATHER_SECONDS = 0.4
"""Multicast is not acknowledged: the question is repeated, and answers are gathered for a fixed time after each."""
MAX_SOURCES = 4096
APPLY_SECONDS = (2.0, 6.0)
"""Waited for the answer after each transmission (RFC 7252, 4.2)."""


def find_servers(interfaces: Iterable[int]) -> dict[link.ServerOffer, str]:
    """
    Return the offers on the interfaces with these indexes, each with the host it came from as URIs have it.

    By sockets of our own: a request of aiocoap ends with the first answer, and leaves by one interface.
    """
    question = aiocoap.Message(
        code=aiocoap.GET, uri_path=link.CORE_PATH, uri_query=(f"rt={link.RESOURCE_TYPE}",)
    )
    question.mtype = aiocoap.NON
    question.token = secrets.token_bytes(8)
    offers: dict[str, link.ServerOffer] = {}
    with contextlib.ExitStack() as stack:
        sockets = []
        for index in interfaces:
            for family in link.GROUPS:
                with contextlib.suppress(OSError):  # A kernel without IPv6, an interface that went away.
                    sockets.append(stack.enter_context(link.link_socket(family, index, listening=False)))
        for _ in range(QUESTIONS):
            question.mid = secrets.randbits(16)
            for sock in sockets:
                with contextlib.suppress(OSError):  # No address of that family yet.
                    sock.sendto(question.encode(), (link.GROUPS[sock.family], link.PORT))
            for host, answer in _answers(sockets, GATHER_SECONDS):
                offer = link.ServerOffer.decode(answer.payload) if answer.token == question.token else None
                if offer is not None and len(offers) < MAX_SOURCES:
                    offers[host] = offer
    # IPv4 last, so that it wins: the server lists the address, and people know their boards by that one.
    return {offers[host]: host for host in sorted(offers, reverse=True)}


def _answers(sockets: Sequence[socket.socket], seconds: float) -> Iterator[tuple[str, aiocoap.Message]]:
    deadline = time.monotonic() + seconds
    while (left := deadline - time.monotonic()) > 0:
        for sock in select.select(sockets, (), (), left)[0]:
            try:
                datagram, (host, _port, *scope) = sock.recvfrom(link.MAX_DATAGRAM_BYTES)
                if scope:
                    host = f"[{host}%{socket.if_indextoname(scope[1])}]"
            except OSError:
                continue
            if (answer := link.decode_message(datagram)) is not None:
                yield host, answer


def post_application(host: str, application: bytes) -> tuple[int, bytes]:
    """
    Return the answer's code, written as HTTP's, and its JSON; raises Disconnected.

    Not by aiocoap's client, which decodes and remembers whatever anybody sends to its port.
    """
    request = aiocoap.Message(
        code=aiocoap.POST, uri_path=link.JOIN_PATH, payload=application, content_format=ContentFormat.JSON
    )
    request.mtype = aiocoap.CON
    request.mid = secrets.randbits(16)
    request.token = secrets.token_bytes(8)
    try:
        family, *_, address = socket.getaddrinfo(host.strip("[]"), link.PORT, flags=socket.AI_NUMERICHOST)[0]
        with socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
            sock.connect(address)
            for seconds in APPLY_SECONDS:
                sock.send(request.encode())
                for _host, answer in _answers([sock], seconds):
                    if answer.token == request.token:
                        return (answer.code >> 5) * 100 + (answer.code & 31), answer.payload
    except OSError as error:
        raise Disconnected(f"coap://{host}: {error}") from error
    raise Disconnected(f"coap://{host}: no answer")
