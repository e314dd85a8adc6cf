"""Forwards DNS queries to upstream servers, and caches responses for their TTL."""

import asyncio
import secrets
import socket
import struct
from collections.abc import Sequence
from dataclasses import dataclass

from edgekube.lib.net.hosts import socket_family
from edgekube.proxy.dns.message import MalformedMessage, Name, ResponseCode, Type, read_name, read_records

ServerAddress = tuple[str, int]
"""Address and port."""

_TIMEOUT = 1.5
"""Seconds an upstream server has to answer."""
_SILENT_NAMES = 3
"""Names in a row without any answer that make a silent server: one alone says something of its own zone only."""
_SILENCE = 2.0
"""Seconds for which servers count as silent; stale answers are then told at once."""
_SILENT_TIMEOUT = 0.5
"""Seconds that silent servers have to answer. They are still asked: no failure of others refuses a question."""
_LONGEST = 300
_LONGEST_DENIAL = 30
"""Seconds an answer, or a denial, is remembered at most."""
_STALE = 86400
_STALE_TTL = 30
"""Seconds an answer may be told after it ran out, while nobody can be asked; and the TTL it has then."""
_STRAYS = 8
"""Datagrams read for one query: more are a forger's guesses, and would keep the event loop from all else."""
_ENTRIES = 1000
_ENTRY_BYTES = 4608
"""Of a query and its answer that are remembered: by TCP a pod can make each 64 KiB."""
_TRUNCATED = 0x200
_FAILURES = {ResponseCode.SERVFAIL, ResponseCode.REFUSED}


@dataclass(frozen=True, slots=True)
class _Entry:
    body: bytes
    """The answer without its id."""
    stored: float
    expires: float
    ttls: tuple[int, ...]
    """Where in `body` the TTLs stand."""


class Forwarder:
    """Forwards queries to `upstreams`, first to the one that answered last, with a cache."""

    def __init__(self, upstreams: Sequence[ServerAddress]) -> None:
        self._upstreams = list(upstreams)
        self._cache: dict[bytes, _Entry] = {}
        self._unanswered: set[Name] = set()
        """What was asked in vain since the last answer, up to _SILENT_NAMES."""
        self._silent_until = float("-inf")

    @property
    def available(self) -> bool:
        """Whether there are upstream servers."""
        return bool(self._upstreams)

    def remembered(self, query: bytes) -> bytes | None:
        """Return the answer to a whole query if it is still remembered, its TTLs counted down."""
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
        """Return an answer that was true not long ago, for when nobody can be asked (RFC 8767)."""
        entry = self._cache.get(query[2:])
        if entry is None:
            return None
        if asyncio.get_running_loop().time() >= entry.expires + _STALE:
            del self._cache[query[2:]]
            return None
        body = bytearray(entry.body)
        for offset in entry.ttls:
            struct.pack_into(">I", body, offset, _STALE_TTL)
        return query[:2] + bytes(body)

    async def ask(self, query: bytes, *, tcp: bool = False) -> bytes | None:
        """Return the answer to a whole query, a stale one if need be; None when no upstream server answers."""
        known = self.remembered(query)
        if known is not None and not (tcp and known[2] & 2):
            return known
        loop = asyncio.get_running_loop()
        silent = loop.time() < self._silent_until
        stale = self.stale(query)
        if not self._upstreams or (silent and stale):
            return stale
        failed: bytes | None = None
        # A single server gets a second chance: datagrams do get lost.
        for server in [*self._upstreams, *(self._upstreams if len(self._upstreams) == 1 else ())]:
            answer = await self._exchange(
                query, server, tcp=tcp, patience=_SILENT_TIMEOUT if silent else _TIMEOUT
            )
            if answer is not None:
                self._unanswered.clear()
                self._silent_until = float("-inf")
            if answer is not None and answer[3] & 0xF in _FAILURES:
                # Another server may know more.
                failed = query[:2] + answer[2:]
            elif answer is not None:
                self._prefer(server)
                self._remember(query, answer)
                return query[:2] + answer[2:]
        if failed is None:
            self._note_silence(query)
        return stale or failed

    def _note_silence(self, query: bytes) -> None:
        if len(self._unanswered) < _SILENT_NAMES:
            self._unanswered.add(read_name(query, 12)[0])
        if len(self._unanswered) >= _SILENT_NAMES:
            self._silent_until = asyncio.get_running_loop().time() + _SILENCE

    def _prefer(self, server: ServerAddress) -> None:
        if self._upstreams[0] != server:
            self._upstreams.remove(server)
            self._upstreams.insert(0, server)

    async def _exchange(
        self, query: bytes, server: ServerAddress, *, tcp: bool, patience: float
    ) -> bytes | None:
        # Our own id, a port of its own each time, and letters by chance: hard to guess for a forger.
        try:
            sent = secrets.token_bytes(2) + randomize_case(query[2:], secrets.randbits(256))
            async with asyncio.timeout(patience):
                if not tcp:
                    answer = await _by_datagram(sent, server)
                    if answer is not None:
                        return _undisguised(answer, query)
                return _undisguised(await _by_stream(sent, server), query)
        except (OSError, TimeoutError, asyncio.IncompleteReadError, MalformedMessage):
            return None

    def _remember(self, query: bytes, answer: bytes) -> None:
        if len(query) + len(answer) > _ENTRY_BYTES:
            return
        entry = _entry(answer, asyncio.get_running_loop().time())
        if entry is not None:
            self._cache.pop(query[2:], None)
            while len(self._cache) >= _ENTRIES:
                del self._cache[next(iter(self._cache))]
            self._cache[query[2:]] = entry


def randomize_case(body: bytes, bits: int) -> bytes:
    """Return a query without its id, the case of its name's letters by `bits` (draft-vixie-dnsext-dns0x20)."""
    _name, end = read_name(b"\0\0" + body, 12)
    made = bytearray(body)
    for offset in range(10, end - 2):
        # A length is below 64, never a letter.
        if 64 < made[offset] & 0xDF < 91:
            made[offset] ^= (bits & 1) << 5
            bits >>= 1
    return bytes(made)


def _undisguised(answer: bytes, query: bytes) -> bytes:
    """Return the answer with the question as our client wrote it."""
    if answer[4:6] == b"\0\0":
        return answer
    _name, end = read_name(query, 12)
    return answer[:12] + query[12:end] + answer[end:]


async def _by_datagram(query: bytes, server: ServerAddress) -> bytes | None:
    """Return the answer; None if it might be forged, so that TCP has to tell."""
    loop = asyncio.get_running_loop()
    family = socket_family(server[0])
    with socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as made:
        made.connect(server)
        made.send(query)
        for _ in range(_STRAYS):
            answer = await loop.sock_recv(made, 65535)
            if _answers(query, answer):
                return answer if _same_letters(query, answer) else None
    return None


def _same_letters(query: bytes, answer: bytes) -> bool:
    """Tell whether the question came back letter by letter; a few old servers answer in their own."""
    _name, end = read_name(query, 12)
    return answer[4:6] == b"\0\0" or answer[12:end] == query[12:end]


async def _by_stream(query: bytes, server: ServerAddress) -> bytes:
    reader, writer = await asyncio.open_connection(*server)
    try:
        writer.write(struct.pack(">H", len(query)) + query)
        while True:
            (size,) = struct.unpack(">H", await reader.readexactly(2))
            answer = await reader.readexactly(size)
            if _answers(query, answer):
                return answer
    finally:
        writer.close()


def _answers(query: bytes, answer: bytes) -> bool:
    """Tell whether it is an answer to this query: same id, same question."""
    if len(answer) < 12 or answer[:2] != query[:2] or not answer[2] & 0x80:
        return False
    try:
        asked, end = read_name(query, 12)
        if answer[4:6] == b"\0\0":
            # Refusals may come without the question.
            return bool(answer[3] & 0xF)
        said, said_end = read_name(answer, 12)
    except MalformedMessage:
        return False
    return asked == said and query[end : end + 4] == answer[said_end : said_end + 4]


def _entry(answer: bytes, now: float) -> _Entry | None:
    """Return what to remember of an answer; None if nothing (failures, truncated, malformed)."""
    flags, questions, *counts = struct.unpack_from(">HHHHH", answer, 2)
    code = flags & 0xF
    if flags & _TRUNCATED or code not in {0, 3} or questions != 1:
        return None
    try:
        _name, offset = read_name(answer, 12)
        records = list(read_records(answer, offset + 4, sum(counts)))
    except MalformedMessage:
        return None
    real = [record for record in records if record.type != Type.OPT]
    lifetime = min([_LONGEST, *(record.ttl for record in real)])
    if code == 3 or not counts[0]:
        starts = [record for record in real if record.type == Type.SOA and record.data_size >= 22]
        if not starts:
            return None
        end = starts[0].data_at + starts[0].data_size
        lifetime = min(lifetime, _LONGEST_DENIAL, *struct.unpack_from(">I", answer, end - 4))
    if lifetime <= 0:
        return None
    return _Entry(answer[2:], now, now + lifetime, tuple(record.ttl_at - 2 for record in real))
