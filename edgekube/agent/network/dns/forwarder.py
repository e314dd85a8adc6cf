"""Forward DNS queries to upstream servers, and cache the responses for their TTL."""

import asyncio
import secrets
import socket
import struct
from collections.abc import Sequence
from dataclasses import dataclass

from edgekube.agent.network.dns.message import (
    MalformedMessage,
    Name,
    ResponseCode,
    Type,
    read_name,
    read_records,
)
from edgekube.lib.tasks import time_limit

ServerAddress = tuple[str, int]
"""An IP address and a port."""

_TIMEOUT_SECONDS = 1.5
"""The timeout for a response from an upstream server."""
_UNRESPONSIVE_AFTER_NAMES = 3
"""The number of different names that must go unanswered in a row before the servers count as unresponsive.

A single unanswered name only indicates a problem with that name's zone.
"""
_UNRESPONSIVE_SECONDS = 2.0
"""The time for which servers count as unresponsive. Meanwhile, stale responses are served immediately."""
_UNRESPONSIVE_TIMEOUT_SECONDS = 0.5
"""The shorter timeout for unresponsive servers.

They are still queried, so a query is never refused only because other queries failed.
"""
_MAX_TTL_SECONDS = 300
"""The longest time that a positive response is cached."""
_MAX_NEGATIVE_TTL_SECONDS = 30
"""The longest time that a negative response is cached."""
_MAX_STALE_SECONDS = 86400
"""The time for which an expired response may still be served while no upstream server responds."""
_STALE_TTL_SECONDS = 30
"""The TTL of the records in a stale response."""
_MAX_DATAGRAMS_PER_QUERY = 8
"""The maximum number of datagrams to read for one query.

More datagrams indicate a spoofing attempt, and reading them all would block the event loop.
"""
_MAX_ENTRIES = 1000
_MAX_ENTRY_BYTES = 4608
"""The maximum size of a cached query plus its response. Over TCP, a pod can make each of them 64 KiB."""
_PROBE = bytes.fromhex("0000 0100 0001 0000 0000 0000 00 0002 0001")
"""A query for the name servers of the root zone."""
_PROBE_SECONDS = 600.0
"""The time after a pod's last failed query for which the servers count as needed."""
_TRUNCATED = 0x200
_FAILURES = {ResponseCode.SERVFAIL, ResponseCode.REFUSED}


@dataclass(frozen=True, slots=True)
class _Entry:
    body: bytes
    """The response without its message ID."""
    stored: float
    expires: float
    ttls: tuple[int, ...]
    """The offsets of the TTL fields in `body`."""


class Forwarder:
    """A caching DNS forwarder that first tries the upstream server that responded most recently."""

    def __init__(self, upstreams: Sequence[ServerAddress]) -> None:
        self._upstreams = list(upstreams)
        self._cache: dict[bytes, _Entry] = {}
        self._unanswered: set[Name] = set()
        """The names that got no response since the last successful query, at most
        `_UNRESPONSIVE_AFTER_NAMES`.
        """
        self._unresponsive_until = float("-inf")
        self._probe_until = float("-inf")
        self._last_failure: int = ResponseCode.SERVFAIL
        """The code of the last failed query. REFUSED for the root zone alone is no fault."""

    @property
    def available(self) -> bool:
        """Whether any upstream DNS server is configured."""
        return bool(self._upstreams)

    def cached_response(self, query: bytes) -> bytes | None:
        """Return the cached response to a DNS query, with its TTLs reduced by the time in the cache.

        Returns:
            The response in wire format, or None if it is not cached or has expired.
        """
        entry = self._cache.get(query[2:])
        if entry is None:
            return None
        now = asyncio.get_running_loop().time()
        if now >= entry.expires:
            return None
        body = bytearray(entry.body)
        age = int(now - entry.stored)
        for offset in entry.ttls:
            (ttl,) = struct.unpack_from(">I", body, offset)
            struct.pack_into(">I", body, offset, max(0, ttl - age))
        return query[:2] + bytes(body)

    def stale(self, query: bytes) -> bytes | None:
        """Return a cached DNS response even if it has expired (RFC 8767).

        Use this while the upstream DNS servers are unavailable.

        Returns:
            The response in wire format, or None if it is not cached or is too old.
        """
        entry = self._cache.get(query[2:])
        if entry is None:
            return None
        if asyncio.get_running_loop().time() >= entry.expires + _MAX_STALE_SECONDS:
            del self._cache[query[2:]]
            return None
        body = bytearray(entry.body)
        for offset in entry.ttls:
            struct.pack_into(">I", body, offset, _STALE_TTL_SECONDS)
        return query[:2] + bytes(body)

    async def resolve(self, query: bytes, *, tcp: bool = False) -> bytes | None:
        """Resolve a DNS query from the response cache or through the upstream DNS servers.

        Returns:
            The response in wire format. If the servers fail, an expired response is returned if it is cached.
            None means that no server responded and nothing is cached.
        """
        cached = self.cached_response(query)
        if cached is not None and not (tcp and cached[2] & 2):
            return cached
        loop = asyncio.get_running_loop()
        unresponsive = loop.time() < self._unresponsive_until
        stale = self.stale(query)
        if not self._upstreams or (unresponsive and stale):
            return stale
        failed: bytes | None = None
        # If there is only one server, try it twice, because datagrams can be lost.
        for server in [*self._upstreams, *(self._upstreams if len(self._upstreams) == 1 else ())]:
            answer = await self._exchange(
                query,
                server,
                tcp=tcp,
                timeout_seconds=_UNRESPONSIVE_TIMEOUT_SECONDS if unresponsive else _TIMEOUT_SECONDS,
            )
            if answer is not None:
                self._unanswered.clear()
                self._unresponsive_until = float("-inf")
            if answer is not None and answer[3] & 0xF in _FAILURES:
                # Try the next server, which may be able to resolve the name.
                failed = query[:2] + answer[2:]
            elif answer is not None:
                self._probe_until = float("-inf")
                self._prefer(server)
                self._cache_response(query, answer)
                return query[:2] + answer[2:]
        self._probe_until = loop.time() + _PROBE_SECONDS
        self._last_failure = failed[3] & 0xF if failed else ResponseCode.SERVFAIL
        if failed is None:
            self._record_unanswered(query)
        return stale or failed

    async def find_failing(self, *, is_recursive: bool) -> list[str]:
        """Return the servers' addresses if none works. They are probed only after a query has failed.

        Args:
            is_recursive: Whether the servers must resolve the root zone. Otherwise, any response suffices.
        """
        if asyncio.get_running_loop().time() > self._probe_until:
            return []
        for server in tuple(self._upstreams):
            answer = await self._exchange(_PROBE, server, tcp=False, timeout_seconds=_TIMEOUT_SECONDS)
            if answer and not (
                is_recursive and answer[3] & 0xF in {ResponseCode.SERVFAIL, self._last_failure}
            ):
                self._unanswered.clear()
                self._probe_until = float("-inf")
                return []
        return sorted(address for address, _ in self._upstreams)

    def _record_unanswered(self, query: bytes) -> None:
        if len(self._unanswered) < _UNRESPONSIVE_AFTER_NAMES:
            self._unanswered.add(read_name(query, 12)[0])
        if len(self._unanswered) >= _UNRESPONSIVE_AFTER_NAMES:
            self._unresponsive_until = asyncio.get_running_loop().time() + _UNRESPONSIVE_SECONDS

    def _prefer(self, server: ServerAddress) -> None:
        if self._upstreams[0] != server:
            self._upstreams.remove(server)
            self._upstreams.insert(0, server)

    async def _exchange(
        self, query: bytes, server: ServerAddress, *, tcp: bool, timeout_seconds: float
    ) -> bytes | None:
        """Send a DNS query to one upstream server and return its response.

        Return None on an error or a timeout.
        """
        # A random ID, a new source port and random letter case make the response hard to spoof.
        try:
            sent = secrets.token_bytes(2) + randomize_case(query[2:], secrets.randbits(256))
            async with time_limit(timeout_seconds):
                if not tcp:
                    answer = await _query_udp(sent, server)
                    if answer is not None:
                        return _restore_case(answer, query)
                return _restore_case(await _query_tcp(sent, server), query)
        except (OSError, TimeoutError, asyncio.IncompleteReadError, MalformedMessage):
            return None

    def _cache_response(self, query: bytes, answer: bytes) -> None:
        if len(query) + len(answer) > _MAX_ENTRY_BYTES:
            return
        entry = _cache_entry(answer, asyncio.get_running_loop().time())
        if entry is not None:
            self._cache.pop(query[2:], None)
            while len(self._cache) >= _MAX_ENTRIES:
                del self._cache[next(iter(self._cache))]
            self._cache[query[2:]] = entry


def randomize_case(body: bytes, bits: int) -> bytes:
    """Randomize the letter case of the name in a DNS query (draft-vixie-dnsext-dns0x20).

    Args:
        body: The DNS query without its message ID.
        bits: Random bits. Each bit decides whether the case of one letter is flipped.
    """
    _name, end = read_name(b"\0\0" + body, 12)
    result = bytearray(body)
    for offset in range(10, end - 2):
        # Label lengths are below 64, so they are never mistaken for letters.
        if 64 < result[offset] & 0xDF < 91:
            result[offset] ^= (bits & 1) << 5
            bits >>= 1
    return bytes(result)


def _restore_case(answer: bytes, query: bytes) -> bytes:
    """Return the DNS response with the name in the letter case that the client's query used."""
    if answer[4:6] == b"\0\0":
        return answer
    _name, end = read_name(query, 12)
    return answer[:12] + query[12:end] + answer[end:]


async def _query_udp(query: bytes, server: ServerAddress) -> bytes | None:
    """Send a DNS query over UDP and return the response.

    Return None if the response may be spoofed, in which case the query must be repeated over TCP.
    """
    loop = asyncio.get_running_loop()
    # Only getaddrinfo keeps the interface of a link-local address. With this flag, it sends no query.
    family, *_, address = socket.getaddrinfo(*server, flags=socket.AI_NUMERICHOST)[0]
    with socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
        sock.connect(address)
        sock.send(query)
        for _ in range(_MAX_DATAGRAMS_PER_QUERY):
            answer = await loop.sock_recv(sock, 65535)
            if _is_response_to(query, answer):
                return answer if _has_same_case(query, answer) else None
    return None


def _has_same_case(query: bytes, answer: bytes) -> bool:
    """Return whether a DNS response kept the letter case of the queried name.

    Some old DNS servers change the case.
    """
    _name, end = read_name(query, 12)
    return answer[4:6] == b"\0\0" or answer[12:end] == query[12:end]


async def _query_tcp(query: bytes, server: ServerAddress) -> bytes:
    reader, writer = await asyncio.open_connection(*server)
    try:
        writer.write(struct.pack(">H", len(query)) + query)
        while True:
            (size,) = struct.unpack(">H", await reader.readexactly(2))
            answer = await reader.readexactly(size)
            if _is_response_to(query, answer):
                return answer
    finally:
        writer.close()


def _is_response_to(query: bytes, answer: bytes) -> bool:
    """Return whether a DNS response has the same ID and question as the DNS query."""
    if len(answer) < 12 or answer[:2] != query[:2] or not answer[2] & 0x80:
        return False
    try:
        query_name, end = read_name(query, 12)
        if answer[4:6] == b"\0\0":
            # An error response may omit the question.
            return bool(answer[3] & 0xF)
        response_name, response_end = read_name(answer, 12)
    except MalformedMessage:
        return False
    return query_name == response_name and query[end : end + 4] == answer[response_end : response_end + 4]


def _cache_entry(answer: bytes, now: float) -> _Entry | None:
    """Build the cache entry for a DNS response, or return None if it must not be cached.

    Failures and truncated or malformed responses are not cached.
    """
    flags, questions, *counts = struct.unpack_from(">HHHHH", answer, 2)
    code = flags & 0xF
    if flags & _TRUNCATED or code not in {0, 3} or questions != 1:
        return None
    try:
        _name, offset = read_name(answer, 12)
        records = list(read_records(answer, offset + 4, sum(counts)))
    except MalformedMessage:
        return None
    data_records = [record for record in records if record.type != Type.OPT]
    lifetime = min([_MAX_TTL_SECONDS, *(record.ttl for record in data_records)])
    if code == 3 or not counts[0]:
        soa_records = [
            record for record in data_records if record.type == Type.SOA and record.data_size >= 22
        ]
        if not soa_records:
            return None
        end = soa_records[0].data_at + soa_records[0].data_size
        lifetime = min(lifetime, _MAX_NEGATIVE_TTL_SECONDS, *struct.unpack_from(">I", answer, end - 4))
    if lifetime <= 0:
        return None
    return _Entry(answer[2:], now, now + lifetime, tuple(record.ttl_at - 2 for record in data_records))
