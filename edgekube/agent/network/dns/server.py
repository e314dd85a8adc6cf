"""The node's DNS server, which resolves cluster names locally and forwards all other names.

Cluster names come from the node's cluster cache, so they also resolve while the API server is unreachable.
"""

import asyncio
import logging
import socket
import struct
import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial

from edgekube.agent.network.dns.forwarder import ServerAddress
from edgekube.agent.network.dns.message import (
    Answer,
    MalformedMessage,
    Query,
    ResponseCode,
    Type,
    build,
    parse_query,
    read_records,
)
from edgekube.agent.network.dns.message import Record as DnsRecord
from edgekube.agent.network.dns.upstreams import Upstreams, parse_server_address
from edgekube.agent.network.dns.zone import Alias, Zone
from edgekube.agent.network.services.usage import ServiceUsage
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.edge.dns import DNS_CONFIG
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.net.hosts import socket_family
from edgekube.lib.net.servers import start_socket_server
from edgekube.lib.tasks import TaskGroup, time_limit
from edgekube.lib.time_budget import TimeBudget

log = logging.getLogger(__name__)

_IP_FREEBIND = 15
_DRAIN_DATAGRAMS = 64
"""The maximum number of datagrams to read in one event loop iteration."""
_DRAIN_SECONDS = 0.005
"""The maximum time to spend on datagrams in one event loop iteration, so that a flood cannot starve other
tasks.
"""
_MAX_PENDING_QUERIES = 256
"""The maximum number of queries that wait for upstream servers."""
_MAX_CONNECTIONS = 64
_IDLE_TIMEOUT_SECONDS = 10.0
"""The idle timeout of a TCP connection."""
_MAX_TCP_BYTES = 65535


class ClientSlots:
    """A pool of `limit` slots for DNS query tasks, which is shared fairly between DNS clients.

    When the pool is full, a client takes the oldest slot of the client that has the most tasks.
    """

    def __init__(self, limit: int) -> None:
        self._free = limit
        self._tasks: dict[str, dict[asyncio.Task[None], None]] = {}

    def make_room(self, client: str, group: TaskGroup) -> bool:
        """Return whether the DNS client with this IP address may start another query task.

        If all task slots are taken and another client has more tasks, the oldest task of the busiest client
        is canceled to free a slot. `group` is the task group that runs the tasks.
        """
        if self._free:
            return True
        busiest_client, tasks = max(self._tasks.items(), key=lambda item: len(item[1]))
        if len(tasks) <= len(self._tasks.get(client, ())):
            return False
        oldest = next(iter(tasks))
        group.cancel(oldest)
        self._forget(busiest_client, oldest)
        return True

    def add(self, client: str, task: asyncio.Task[None]) -> None:
        """Count a query task against a DNS client's share of the task slots until it finishes."""
        self._free -= 1
        self._tasks.setdefault(client, {})[task] = None
        task.add_done_callback(partial(self._forget, client))

    def _forget(self, client: str, task: asyncio.Task[None]) -> None:
        if task in (tasks := self._tasks.get(client, {})):
            del tasks[task]
            self._free += 1
            if not tasks:
                del self._tasks[client]


class DnsError(EdgekubeError):
    """The DNS server cannot listen on one of its addresses."""


class DnsServer:
    """A DNS server for UDP and TCP."""

    def __init__(
        self,
        cache: ClusterCache,
        *,
        addresses: Sequence[str],
        domain: str = "cluster.local",
        upstreams: Sequence[str] = (),
        port: int = 53,
        usage: ServiceUsage | None = None,
    ) -> None:
        """Create the server without opening any socket.

        Args:
            cache: The node's copy of Services, EndpointSlices and ConfigMaps.
            addresses: The IP addresses to listen on. They do not have to be assigned to an interface yet.
            domain: The cluster domain.
            upstreams: The default upstream servers, each as `address`, `address:port` or `[IPv6
                address]:port`. The server's own addresses are ignored.
            port: The port to listen on.
            usage: The tracker of the Services that this node uses. A query for a Service counts as a use.
        """
        self._cache = cache
        self._addresses = addresses
        self._port = port
        self._tcp_budget = TimeBudget()
        self._zone = Zone(domain, addresses)
        servers = [parse_server_address(text) for text in upstreams]
        self.upstreams = Upstreams(servers, {(own, port) for own in addresses})
        self._usage = usage
        self._rotation = 0
        self._subscribed = False
        self._waiting = ClientSlots(_MAX_PENDING_QUERIES)
        self._connections = ClientSlots(_MAX_CONNECTIONS)
        self._group: TaskGroup | None = None

    async def run(self) -> None:
        """Serve DNS queries until canceled.

        Raises:
            DnsError: A listening address is already in use.
        """
        if not self._subscribed:
            self._subscribed = True
            self._cache.services.subscribe(self._zone.service_changed)
            self._cache.endpoint_slices.subscribe(self._zone.slice_changed)
            self._cache.nodes.subscribe(self._zone.node_changed)
            self._cache.config_maps.subscribe(self.upstreams.config_changed)
        config = self._cache.config_maps.get(DNS_CONFIG)
        self.upstreams.config_changed(None, config)
        loop = asyncio.get_running_loop()
        with ExitStack() as stack:
            # Open the sockets outside the task group, which would wrap an error in an ExceptionGroup.
            listeners = [self._open(stack, address) for address in self._addresses]
            async with TaskGroup() as group:
                self._group = group
                for datagrams, stream in listeners:
                    server = await start_socket_server(self._connected, stream)
                    stack.callback(server.close)
                    loop.add_reader(datagrams, self._readable, datagrams)
                    stack.callback(loop.remove_reader, datagrams)
                log.info("serving cluster DNS on %s", ", ".join(self._addresses))
                try:
                    await loop.create_future()
                finally:
                    self._group = None

    def set_upstreams(self, upstreams: Sequence[str]) -> None:
        """Replace the default upstream DNS servers, which apply if the DNS ConfigMap lists none."""
        self.upstreams.set_defaults([parse_server_address(text) for text in upstreams])

    def _open(self, stack: ExitStack, address: str) -> tuple[socket.socket, socket.socket]:
        datagrams = stack.enter_context(_listen(address, self._port, socket.SOCK_DGRAM))
        return datagrams, stack.enter_context(_listen(address, self._port, socket.SOCK_STREAM))

    def _readable(self, listener: socket.socket) -> None:
        deadline = time.monotonic() + _DRAIN_SECONDS
        for _number in range(_DRAIN_DATAGRAMS):
            try:
                data, client = listener.recvfrom(4096)
            except BlockingIOError:
                return
            except OSError as error:
                log.debug("cannot receive a DNS query: %s", error)
                return
            self._handle_datagram(data, listener, client)
            if time.monotonic() > deadline:
                return

    def _handle_datagram(self, data: bytes, listener: socket.socket, client: ServerAddress) -> None:
        """Respond to a DNS query over UDP immediately, or start a task that resolves the query."""
        try:
            query = parse_query(data)
        except MalformedMessage:
            return
        answer = self._resolve_locally(query)
        if isinstance(answer, Answer):
            _send(listener, self._build(query, answer, limit=query.size), client)
            return
        cached = self.upstreams.forwarder_for(query.name).cached_response(data) if answer is None else None
        if cached is not None:
            _send(listener, self._or_node(query, cached, limit=query.size), client)
        elif self._group is None or not self._waiting.make_room(client[0], self._group):
            _send(listener, self._build(query, Answer(ResponseCode.SERVFAIL), limit=query.size), client)
        else:
            task = self._group.create_task(self._answer_later(data, query, answer, listener, client))
            self._waiting.add(client[0], task)

    async def _answer_later(
        self, data: bytes, query: Query, alias: Alias | None, listener: socket.socket, client: ServerAddress
    ) -> None:
        _send(listener, await self._resolve_remotely(data, query, alias, tcp=False), client)

    def _resolve_locally(self, query: Query) -> Answer | Alias | None:
        """Resolve a DNS query from the node's local data.

        Returns:
            An Answer if the local data is sufficient. An Alias if the upstream servers must resolve the
            alias's target. None if the query must be forwarded or must wait for a Service's endpoints.
        """
        refusal = self._refusal(query)
        if refusal is not None:
            return Answer(refusal, authoritative=False)
        if self._usage is not None and (service := self._zone.service_of(query.name)) is not None:
            self._usage.use(service)
            if not self._usage.is_ready(service):
                return None
        return self._from_zone(query)

    def _from_zone(self, query: Query) -> Answer | Alias | None:
        answer = self._zone.answer(query.name, query.type)
        if isinstance(answer, Alias):
            if self._zone.owns(answer.target):
                inner = self._zone.answer(answer.target, query.type)
                if isinstance(inner, Answer):
                    return Answer(
                        inner.code, [answer.record, *inner.answers], inner.authority, inner.additional
                    )
            elif self.upstreams.forwarder_for(answer.target).available:
                return answer
            return Answer(answers=[answer.record])
        if answer is None and not self.upstreams.forwarder_for(query.name).available:
            node = self._zone.node_answer(query.name, query.type)
            return node or Answer(ResponseCode.REFUSED, authoritative=False)
        return answer

    def _refusal(self, query: Query) -> ResponseCode | None:
        if query.code is not ResponseCode.NOERROR:
            return query.code
        if not query.internet:
            return ResponseCode.REFUSED
        if self._zone.owns(query.name) and not self._synced():
            # SERVFAIL makes the client retry, whereas NXDOMAIN would claim that the name does not exist.
            return ResponseCode.SERVFAIL
        return None

    def _synced(self) -> bool:
        return self._cache.services.synced.is_set() and self._cache.endpoint_slices.synced.is_set()

    def _build(self, query: Query, answer: Answer, *, limit: int) -> bytes:
        if len(answer.answers) > 1 and answer.answers[0].type in {Type.A, Type.AAAA}:
            self._rotation += 1
            first = self._rotation % len(answer.answers)
            rotated = [*answer.answers[first:], *answer.answers[:first]]
            answer = Answer(answer.code, rotated, answer.authority, answer.additional)
        return build(
            query,
            answer,
            limit=limit,
            recursion_available=self.upstreams.forwarder_for(query.name).available,
        )

    async def _resolve_remotely(self, data: bytes, query: Query, alias: Alias | None, *, tcp: bool) -> bytes:
        """Resolve a DNS query that must wait for the upstream servers or for a Service's endpoints.

        For an ExternalName Service (`alias`), the response is its CNAME record followed by the upstream
        records of the target.
        """
        limit = _MAX_TCP_BYTES if tcp else query.size
        if alias is None and self._usage is not None and self._zone.owns(query.name):
            if (service := self._zone.service_of(query.name)) is not None:
                await self._usage.wait_ready(service)
            local = self._from_zone(query)
            return self._build(
                query, local if isinstance(local, Answer) else Answer(ResponseCode.SERVFAIL), limit=limit
            )
        if alias is None:
            answer = await self.upstreams.forwarder_for(query.name).resolve(data, tcp=tcp)
            failure = Answer(ResponseCode.SERVFAIL, authoritative=False)
            return self._or_node(query, answer or self._build(query, failure, limit=limit), limit=limit)
        target_query = _target_query(query, alias)
        answer = await self.upstreams.forwarder_for(alias.target).resolve(target_query, tcp=tcp)
        records = _addresses_in(answer, alias) if answer else None
        if records is None:
            return self._build(query, Answer(ResponseCode.SERVFAIL, [alias.record]), limit=limit)
        return self._build(query, Answer(answers=[alias.record, *records]), limit=limit)

    def _or_node(self, query: Query, response: bytes, *, limit: int) -> bytes:
        """Return an upstream response, or a node's addresses if it reports an error for that node's name."""
        node = self._zone.node_answer(query.name, query.type) if response[3] & 0xF else None
        return response if node is None else self._build(query, node, limit=limit)

    def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        client = (writer.get_extra_info("peername") or ("",))[0]
        if self._group is None or not self._connections.make_room(client, self._group):
            writer.close()
            return
        # Do not buffer data for a client that does not read. Otherwise, its connection would outlive its
        # slot.
        writer.transport.set_write_buffer_limits(0)
        task = self._group.create_task(self._serve_stream(reader, writer))
        task.add_done_callback(lambda _: writer.transport.abort())
        self._connections.add(client, task)

    async def _serve_stream(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Respond to the DNS queries on one TCP connection in order (RFC 7766)."""
        try:
            while True:
                async with time_limit(_IDLE_TIMEOUT_SECONDS):
                    (size,) = struct.unpack(">H", await reader.readexactly(2))
                    data = await reader.readexactly(size)
                query = parse_query(data)
                answer = self._resolve_locally(query)
                if isinstance(answer, Answer):
                    packed = self._build(query, answer, limit=_MAX_TCP_BYTES)
                else:
                    packed = await self._resolve_remotely(data, query, answer, tcp=True)
                writer.write(struct.pack(">H", len(packed)) + packed)
                async with time_limit(_IDLE_TIMEOUT_SECONDS):
                    await writer.drain()
                # Yield to other tasks, because thousands of queries may have arrived at once.
                await self._tcp_budget.checkpoint()
        except (MalformedMessage, OSError, TimeoutError, asyncio.IncompleteReadError):
            return


def _listen(address: str, port: int, kind: socket.SocketKind) -> socket.socket:
    family = socket_family(address)
    sock = socket.socket(family, kind | socket.SOCK_NONBLOCK)
    try:
        if kind is socket.SOCK_STREAM:
            # Connections of the previous process may still be in the TIME_WAIT state.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
        sock.bind((address, port))
        if kind is socket.SOCK_STREAM:
            sock.listen(128)
    except OSError as error:
        sock.close()
        raise DnsError(f"the DNS server cannot listen on {address} port {port}: {error.strerror}") from error
    return sock


def _send(listener: socket.socket, data: bytes, client: ServerAddress) -> None:
    try:
        listener.sendto(data, client)
    except OSError as error:
        # The client is gone or the buffer is full. DNS clients retry, so the response can be dropped.
        log.debug("cannot send a DNS response to %s: %s", client[0], error)


def _target_query(query: Query, alias: Alias) -> bytes:
    """Build a DNS query for the CNAME target of an ExternalName Service."""
    return struct.pack(">2sHHHHH", query.id, 0x100, 1, 0, 0, 0) + alias.record.data + query.question[-4:]


def _addresses_in(answer: bytes, alias: Alias) -> list[DnsRecord] | None:
    """Return the A and AAAA records of an upstream DNS response for an ExternalName Service.

    Each record gets the CNAME's target as its name. Return None if the response reports a failure or is
    malformed.
    """
    if answer[3] & 0xF not in {ResponseCode.NOERROR, ResponseCode.NXDOMAIN}:
        return None
    try:
        offset = 12 + len(alias.record.data) + 4
        found = list(read_records(answer, offset, struct.unpack_from(">H", answer, 6)[0]))
    except MalformedMessage:
        return None
    return [
        DnsRecord(
            alias.target, record.type, record.ttl, answer[record.data_at : record.data_at + record.data_size]
        )
        for record in found
        if record.type in {Type.A, Type.AAAA}
    ]
