"""Answers CoAP discovery requests on the server, and passes join requests to a handler.

This module uses aiocoap's message classes, but not aiocoap's server. That server remembers every request for
247 seconds (RFC 7252, 4.5) and reassembles blocks of any length, so unauthenticated clients could consume its
memory. Discovery and join requests are idempotent, so they do not need to be remembered.
"""

import asyncio
import contextlib
import errno
import logging
import socket
from collections.abc import Awaitable, Callable
from ipaddress import ip_address
from typing import Any

import aiocoap
from aiocoap.numbers import ContentFormat

from edgekube.lib.problems import EXPECTED, Problem
from edgekube.lib.rate_limit import SourceRateLimit, TokenBucket
from edgekube.lib.supervisor import current_problems
from edgekube.lib.tasks import TaskGroup
from edgekube.protocol.coap import protocol

log = logging.getLogger(__name__)

WORKERS = 4
MAX_QUEUED = 32
QUERIES = frozenset({f"rt={protocol.RESOURCE_TYPE}", "rt=edgekube*", "rt=edgekube.*", "rt=*"})

ApplicationHandler = Callable[[bytes, str], Awaitable[tuple[int, bytes]]]
"""A function that takes a join request and its source address, and returns an HTTP status code and JSON."""


class JoinResponder:
    """Serves CoAP discovery (`/.well-known/core`) and requests to join the cluster.

    Only hosts on directly connected networks are served.
    """

    def __init__(self, offer: Callable[[], protocol.ServerOffer], handle: ApplicationHandler) -> None:
        self._offer = offer
        self._handle = handle
        self._interfaces: protocol.Interfaces = {}
        self._sockets: dict[tuple[socket.AddressFamily, int], socket.socket] = {}
        self._queue: asyncio.Queue[tuple[socket.socket, aiocoap.Message, Any]] = asyncio.Queue(MAX_QUEUED)
        # The limits are separate, so that a flood of join requests cannot keep nodes from finding their
        # server.
        self._searches = SourceRateLimit(each=TokenBucket(2.0, 20), total=TokenBucket(200.0, 400))
        self._applications = SourceRateLimit(each=TokenBucket(1.0, 10), total=TokenBucket(10.0, 100))

    def set_interfaces(self, interfaces: protocol.Interfaces) -> None:
        """Listen for CoAP requests on exactly these network interfaces.

        The sockets on all other interfaces are closed.
        """
        loop = asyncio.get_running_loop()
        failed = []
        self._interfaces = interfaces
        desired = {(family, index) for index in interfaces for family in protocol.GROUPS}
        for key in self._sockets.keys() - desired:
            loop.remove_reader(self._sockets[key].fileno())
            self._sockets.pop(key).close()
        for family, index in desired - self._sockets.keys():
            try:
                sock = self._sockets[family, index] = protocol.link_socket(family, index, listening=True)
            except OSError as error:
                if family == socket.AF_INET or error.errno == errno.EADDRINUSE:  # IPv6 may be turned off.
                    message = f"Cannot listen on UDP port {protocol.PORT}: {error.strerror}"
                    failed.append(
                        Problem(
                            reason="DiscoveryFailing", message=message, values={"port": str(protocol.PORT)}
                        )
                    )
            else:
                loop.add_reader(sock.fileno(), self._receive, sock, index)
        current_problems().update("discovery", failed[:1])

    async def run(self) -> None:
        """Handle nodes' requests to join the cluster until canceled, then close the CoAP sockets."""
        try:
            async with TaskGroup() as group:
                for _ in range(WORKERS):
                    group.create_task(self._work(), name="coap-applications")
        finally:
            self.set_interfaces({})

    def _receive(self, sock: socket.socket, index: int) -> None:
        try:
            datagram, source = sock.recvfrom(protocol.MAX_DATAGRAM_BYTES)
        except OSError:
            return
        limit = self._searches if datagram[1:2] == bytes([aiocoap.GET]) else self._applications
        if not self._is_neighbor(source[0], index) or not limit.take(
            source[0], asyncio.get_running_loop().time()
        ):
            return
        request = protocol.decode_message(datagram)
        if request is None or request.mtype not in {aiocoap.CON, aiocoap.NON}:
            return
        target = (request.code, request.opt.uri_path)
        if target == (aiocoap.GET, protocol.CORE_PATH) and QUERIES.issuperset(request.opt.uri_query):
            payload = self._offer().encode()
            response = aiocoap.Message(
                code=aiocoap.CONTENT, payload=payload, content_format=ContentFormat.LINKFORMAT
            )
            _respond(sock, request, response, source)
        elif target == (aiocoap.POST, protocol.JOIN_PATH):
            if not self._queue.full():
                self._queue.put_nowait((sock, request, source))
        elif request.mtype == aiocoap.CON and request.code.is_request():
            _respond(sock, request, aiocoap.Message(code=aiocoap.NOT_FOUND), source)

    def _is_neighbor(self, source: str, index: int) -> bool:
        address = ip_address(source)
        return address.is_link_local or any(address in own.network for own in self._interfaces[index])

    async def _work(self) -> None:
        while True:
            sock, request, source = await self._queue.get()
            try:
                status, payload = await self._handle(request.payload, source[0].partition("%")[0])
            except Exception:
                # A request from an unauthenticated client must not terminate the server.
                log.exception("failed to handle a join request from %s", source[0], extra=EXPECTED)
                continue
            code = aiocoap.Code(status // 100 << 5 | status % 100)
            response = aiocoap.Message(code=code, payload=payload, content_format=ContentFormat.JSON)
            _respond(sock, request, response, source)


def _respond(sock: socket.socket, request: aiocoap.Message, response: aiocoap.Message, source: Any) -> None:
    response.mtype = aiocoap.ACK if request.mtype == aiocoap.CON else aiocoap.NON
    response.mid = request.mid
    response.token = request.token
    with contextlib.suppress(OSError):  # The board repeats its request, as after a lost packet.
        sock.sendto(response.encode(), source)
