"""Tests for parsing and building DNS messages, with dnslib as an independent implementation."""

import struct

import dnslib
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.agent.network.dns.forwarder import _cache_entry
from edgekube.agent.network.dns.message import (
    Answer,
    MalformedMessage,
    Query,
    Record,
    ResponseCode,
    Type,
    build,
    pack_name,
    parse_query,
)

LABELS = st.text("abcdefghijklmnopqrstuvwxyz0123456789-", min_size=1, max_size=20)
NAMES = st.lists(LABELS, min_size=1, max_size=6).map(tuple)


@given(NAMES, st.sampled_from(["A", "AAAA", "SRV", "PTR"]), st.integers(0, 65535), st.booleans())
def test_dns_query_parser_reads_queries_built_by_dnslib(name, kind, size, edns):
    query = dnslib.DNSRecord.question(".".join(name).upper(), kind)
    if edns:
        query.add_ar(dnslib.EDNS0(udp_len=size))
    parsed = parse_query(query.pack())
    assert (parsed.name, parsed.type, parsed.code, parsed.edns) == (
        name,
        getattr(dnslib.QTYPE, kind),
        ResponseCode.NOERROR,
        edns,
    )
    assert parsed.size == (min(max(size, 512), 1232) if edns else 512)


@given(st.lists(st.tuples(NAMES, NAMES), max_size=12), NAMES)
def test_dnslib_parses_built_dns_responses(records, query_name):
    query = parse_query(dnslib.DNSRecord.question(".".join(query_name)).pack())
    ptr_records = [Record(name, Type.PTR, 5, pack_name(target)) for name, target in records]
    parsed = dnslib.DNSRecord.parse(
        build(query, Answer(answers=ptr_records, additional=ptr_records), limit=65535)
    )
    expected = [(f"{'.'.join(name)}.", f"{'.'.join(target)}.") for name, target in records]
    assert [(str(record.rname), str(record.rdata)) for record in parsed.rr] == expected
    assert [(str(record.rname), str(record.rdata)) for record in parsed.ar] == expected
    assert parsed.header.tc == 0


@given(st.integers(512, 1232), st.integers(0, 100))
def test_dns_response_is_truncated_to_size_limit(limit, count):
    query = parse_query(dnslib.DNSRecord.question("web.a.svc.cluster.local").pack())
    records = [Record(query.name, Type.A, 5, bytes([10, 0, 0, number])) for number in range(count)]
    packed = build(query, Answer(answers=records), limit=limit)
    parsed = dnslib.DNSRecord.parse(packed)
    assert len(packed) <= limit
    assert parsed.header.tc == (len(parsed.rr) < count)


QUERY = dnslib.DNSRecord.question("web.a.svc.cluster.local")
QUERY.add_ar(dnslib.EDNS0(udp_len=1232))


@given(st.one_of(st.binary(max_size=80), st.binary(max_size=40).map(lambda tail: QUERY.pack()[:12] + tail)))
def test_arbitrary_bytes_parse_as_dns_query_or_raise_malformed_message(data):
    try:
        query = parse_query(data)
    except MalformedMessage:
        return
    assert isinstance(query, Query)
    answer = build(query, Answer(query.code, authoritative=False), limit=512)
    assert answer[:2] == data[:2]
    dnslib.DNSRecord.parse(answer)


@given(st.integers(0, 200), st.binary(min_size=1, max_size=4))
def test_corrupted_dns_response_is_cached_for_at_most_300_seconds(offset, noise):
    answer = QUERY.reply()
    answer.add_answer(*dnslib.RR.fromZone("web.a.svc.cluster.local. 60 IN A 192.0.2.7"))
    packed = bytearray(answer.pack())
    packed[offset : offset + len(noise)] = noise
    if len(packed) >= 12:
        entry = _cache_entry(bytes(packed), 0.0)
        assert entry is None or 0 < entry.expires <= 300


@pytest.mark.parametrize("data", [b"", b"\0" * 11, b"\0\0\x80\0" + b"\0" * 8])
def test_dns_query_parser_rejects_responses_and_messages_that_are_too_short(data):
    with pytest.raises(MalformedMessage):
        parse_query(data)


@pytest.mark.attack("pod", "blocks the agent with input that is slow to process")
def test_dns_query_with_too_many_records_or_compression_pointers_gets_a_format_error():
    """Thousands of records, each with a long chain of pointers, would block the agent for seconds."""

    def code(*, records, pointers):
        head = struct.pack(">6H", 1, 0, 1, 0, 0, records + 1) + b"\0\0\1\0\1"
        head += b"\0" + struct.pack(">HHIH", Type.TXT, 1, 0, 2 * pointers)
        *chain, last = (struct.pack(">H", 0xC000 | at) for at in (12, *range(28, 28 + 2 * pointers, 2)))
        return parse_query(head + b"".join(chain) + (last + bytes(10)) * records).code

    assert code(records=2, pointers=5) is ResponseCode.NOERROR
    assert code(records=2, pointers=8000) is ResponseCode.FORMERR
    assert code(records=4000, pointers=5) is ResponseCode.FORMERR
