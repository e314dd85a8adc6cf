"""Parse DNS queries and build DNS responses (RFC 1035 and RFC 6891).

The functions in this module do no I/O.
"""

import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple

from edgekube.lib.errors import EdgekubeError

Name = tuple[str, ...]
"""A domain name as lowercase labels, such as `("web", "a", "svc", "cluster", "local")`.

Bytes above 127 are decoded as Latin-1.
"""
_MAX_POINTERS = 127
"""The maximum number of compression pointers to follow for one name. A name cannot have more labels."""
_MAX_QUERY_RECORDS = 8
"""The maximum number of records in a query. Real queries have an OPT record and sometimes a signature."""


class Type(IntEnum):
    """The DNS record types that the server handles."""

    A = 1
    NS = 2
    CNAME = 5
    SOA = 6
    PTR = 12
    TXT = 16
    AAAA = 28
    SRV = 33
    OPT = 41
    ANY = 255


class ResponseCode(IntEnum):
    """The DNS response codes (RCODE) that the server uses."""

    NOERROR = 0
    FORMERR = 1
    SERVFAIL = 2
    NXDOMAIN = 3
    NOTIMP = 4
    REFUSED = 5
    BADVERS = 16


class MalformedMessage(EdgekubeError):
    """A DNS message cannot be parsed."""


class Record(NamedTuple):
    """A DNS resource record of class IN.

    `ttl` is in seconds, and `data` is the RDATA in wire format.
    """

    name: Name
    type: int
    ttl: int
    data: bytes


@dataclass(frozen=True, slots=True)
class Query:
    """A parsed DNS query. `size` is the largest UDP response that the client accepts, in bytes."""

    id: bytes
    name: Name
    type: int
    internet: bool
    recursion: bool
    question: bytes
    """The question section exactly as it was received, including its letter case."""
    edns: bool
    size: int
    code: ResponseCode
    """NOERROR for a valid query. Otherwise, the error code to respond with."""


@dataclass(frozen=True, slots=True)
class Answer:
    """The response code and the record sections of a DNS response."""

    code: ResponseCode = ResponseCode.NOERROR
    answers: Sequence[Record] = ()
    authority: Sequence[Record] = ()
    additional: Sequence[Record] = ()
    authoritative: bool = True


_HEADER = struct.Struct(">2sHHHHH")
_FIXED = struct.Struct(">HHIH")
_RESPONSE = 0x8000
_AUTHORITATIVE = 0x400
_TRUNCATED = 0x200
_RECURSION = 0x100
_AVAILABLE = 0x80
_OPCODE = 0x7800
_MAX_UDP_BYTES = 1232
"""The largest UDP response that is not fragmented on any network path (DNS Flag Day 2020)."""


def parse_query(data: bytes) -> Query:
    """Parse a DNS query.

    Returns:
        The query. If its content is invalid, `code` is the error to respond with.

    Raises:
        MalformedMessage: The message must be ignored, because it is too short or is itself a response.
    """
    if len(data) < 12:
        raise MalformedMessage("the message is shorter than a DNS header")
    message_id, flags, questions, answers, authority, additional = _HEADER.unpack_from(data)
    if flags & _RESPONSE:
        raise MalformedMessage("the DNS message is a response, not a query")
    recursion = bool(flags & _RECURSION)
    if flags & _OPCODE:
        return _invalid_query(message_id, ResponseCode.NOTIMP, recursion=recursion)
    try:
        if questions != 1:
            raise MalformedMessage(f"expected 1 question in the DNS query, got {questions}")  # noqa: TRY301 - handled below as FORMERR
        name, offset = read_name(data, 12)
        kind, klass = struct.unpack_from(">HH", data, offset)
        question = data[12 : offset + 4]
        edns, size, version = _edns(data, offset + 4, answers + authority + additional)
    except (MalformedMessage, struct.error):
        return _invalid_query(message_id, ResponseCode.FORMERR, recursion=recursion)
    code = ResponseCode.BADVERS if version else ResponseCode.NOERROR
    return Query(message_id, name, kind, klass in {1, 255}, recursion, question, edns, size, code)


def _invalid_query(message_id: bytes, code: ResponseCode, *, recursion: bool) -> Query:
    return Query(
        message_id, (), 0, internet=True, recursion=recursion, question=b"", edns=False, size=512, code=code
    )


def _edns(data: bytes, offset: int, records: int) -> tuple[bool, int, int]:
    """Find the EDNS OPT record of a DNS query.

    Returns:
        Whether the record exists, the size limit for a UDP response in bytes, and the EDNS version. The limit
        is the size that the client advertises, but at least 512 and at most `_MAX_UDP_BYTES`.
    """
    if records > _MAX_QUERY_RECORDS:
        raise MalformedMessage(f"the DNS query has too many records ({records})")
    for found in read_records(data, offset, records):
        if found.type == Type.OPT:
            return True, max(512, min(found.klass, _MAX_UDP_BYTES)), found.ttl >> 16 & 0xFF
    return False, 512, 0


def read_name(data: bytes, offset: int) -> tuple[Name, int]:
    """Read a DNS name that may be compressed, and return it with the offset of the next field.

    Raises:
        MalformedMessage: The name is invalid or extends past the end of the DNS message.
    """
    labels: list[str] = []
    after = -1
    length = pointers = 0
    while True:
        if offset >= len(data):
            raise MalformedMessage("a DNS name extends past the end of the message")
        size = data[offset]
        if size >= 0xC0:
            if offset + 1 >= len(data):
                raise MalformedMessage("a compression pointer in a DNS name is truncated")
            target = (size & 0x3F) << 8 | data[offset + 1]
            if target >= offset:
                # Pointers may only point backward, which ensures that this loop terminates.
                raise MalformedMessage("a compression pointer in a DNS name does not point backward")
            pointers += 1
            if pointers > _MAX_POINTERS:
                raise MalformedMessage("a DNS name has too many compression pointers")
            after = offset + 2 if after < 0 else after
            offset = target
            continue
        if size > 63:
            raise MalformedMessage("a label in a DNS name has an unknown type")
        offset += 1
        if size == 0:
            return tuple(labels), offset if after < 0 else after
        length += size + 1
        if length > 254 or offset + size > len(data):
            raise MalformedMessage("a DNS name is too long")
        labels.append(data[offset : offset + size].decode("latin-1").lower())
        offset += size


class RecordLocation(NamedTuple):
    """A record in a DNS message. `ttl_at` and `data_at` are the offsets of its TTL and its RDATA."""

    name: Name
    type: int
    klass: int
    ttl: int
    ttl_at: int
    data_at: int
    data_size: int


def read_records(data: bytes, offset: int, count: int) -> Iterable[RecordLocation]:
    """Yield the resource records of a DNS message.

    Args:
        data: The whole message in wire format.
        offset: The offset of the first record.
        count: The number of records to read.

    Raises:
        MalformedMessage: A record is invalid or truncated.
    """
    for _number in range(count):
        name, offset = read_name(data, offset)
        if offset + 10 > len(data):
            raise MalformedMessage("a DNS record header is truncated")
        kind, klass, ttl, size = _FIXED.unpack_from(data, offset)
        if offset + 10 + size > len(data):
            raise MalformedMessage("a DNS record extends past the end of the message")
        yield RecordLocation(name, kind, klass, ttl, offset + 4, offset + 10, size)
        offset += 10 + size


def pack_name(name: Name) -> bytes:
    """Encode a DNS name in wire format without compression."""
    return b"".join(bytes([len(label)]) + label.encode("latin-1") for label in name) + b"\0"


@dataclass(slots=True)
class _NameCompressor:
    """The table for DNS name compression, which maps name suffixes to offsets in the message."""

    offsets: dict[Name, int] = field(default_factory=dict)

    def pack(self, name: Name, offset: int) -> bytes:
        packed = b""
        for start in range(len(name)):
            suffix = name[start:]
            target = self.offsets.get(suffix)
            if target is not None:
                return packed + struct.pack(">H", 0xC000 | target)
            if offset + len(packed) < 0x4000:
                self.offsets[suffix] = offset + len(packed)
            packed += bytes([len(name[start])]) + name[start].encode("latin-1")
        return packed + b"\0"


def build(query: Query, answer: Answer, *, limit: int, recursion_available: bool = False) -> bytes:
    """Encode a DNS response in wire format.

    Args:
        query: The DNS query to respond to.
        answer: The response code and the records.
        limit: The maximum size in bytes. Additional records are dropped first. If the response is still too
            large, it is truncated and the TC flag is set.
        recursion_available: Whether to set the RA flag.
    """
    opt = _opt(answer.code) if query.edns else b""
    size = 12 + len(query.question)
    names = _NameCompressor()
    names.pack(query.name, 12)
    parts: list[bytes] = []
    counts = [0, 0, 0]
    truncated = False
    for section, records in enumerate((answer.answers, answer.authority, answer.additional)):
        for record in records:
            packed = (
                names.pack(record.name, size)
                + _FIXED.pack(record.type, 1, record.ttl, len(record.data))
                + record.data
            )
            if size + len(packed) + len(opt) > limit:
                truncated = truncated or section < 2
                break
            parts.append(packed)
            counts[section] += 1
            size += len(packed)
        if truncated:
            break
    flags = _flags(query, answer, recursion_available=recursion_available) | (_TRUNCATED if truncated else 0)
    head = _HEADER.pack(
        query.id,
        flags,
        1 if query.question else 0,
        counts[0],
        counts[1],
        counts[2] + (1 if query.edns else 0),
    )
    return b"".join((head, query.question, *parts, opt))


def _flags(query: Query, answer: Answer, *, recursion_available: bool) -> int:
    return (
        _RESPONSE
        | (_AUTHORITATIVE if answer.authoritative else 0)
        | (_RECURSION if query.recursion else 0)
        | (_AVAILABLE if recursion_available else 0)
        | (answer.code & 0xF)
    )


def _opt(code: ResponseCode) -> bytes:
    return b"\0" + _FIXED.pack(Type.OPT, _MAX_UDP_BYTES, (code >> 4) << 24, 0)
