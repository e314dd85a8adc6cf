"""Tests of the SPDY/3.1 frame parser and encoder."""

import struct
import zlib
from contextlib import suppress
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.apiserver.streams import spdy
from tests.support.apiserver.spdy_client import syn


def conversation():
    deflate = zlib.compressobj(zdict=spdy.DICTIONARY)
    return (
        syn(1, {"streamType": "error", "port": "80", "requestID": "0"}, deflate)
        + syn(3, {"streamType": "data", "port": "80", "requestID": "0"}, deflate)
        + spdy.data(3, b"hello")
        + struct.pack(">HHII", 0x8003, 6, 4, 9)
        + spdy.data(3, b"", fin=True)
        + struct.pack(">HHIII", 0x8003, 3, 8, 1, 5)
        + struct.pack(">HHIII", 0x8003, 9, 8, 1, 100)
        + struct.pack(">HHIII", 0x8003, 7, 8, 3, 0)
    )


def test_spdy_frames_are_parsed_into_events():
    events = spdy.SpdyConnection().feed(conversation())
    opened = [e for e in events if isinstance(e, spdy.StreamOpened)]
    assert [(e.stream, e.headers["streamtype"]) for e in opened] == [(1, "error"), (3, "data")]
    assert [(e.data, e.fin) for e in events if isinstance(e, spdy.DataReceived)] == [
        (b"hello", False),
        (b"", True),
    ]
    assert [e.data for e in events if isinstance(e, spdy.PingReply)] == [
        struct.pack(">HHII", 0x8003, 6, 4, 9)
    ]
    assert spdy.StreamReset(1) in events
    assert isinstance(events[-1], spdy.GoAway)


@given(st.lists(st.integers(0, len(conversation())), max_size=8))
def test_spdy_parser_returns_the_same_events_however_its_input_is_split(cuts):
    whole = conversation()
    connection = spdy.SpdyConnection()
    edges = [0, *sorted(cuts), len(whole)]
    events = [e for a, b in pairwise(edges) for e in connection.feed(whole[a:b])]
    assert events == spdy.SpdyConnection().feed(whole)


@given(st.binary(max_size=100))
def test_spdy_parser_raises_only_spdy_error_on_arbitrary_bytes(data):
    with suppress(spdy.SpdyError):
        spdy.SpdyConnection().feed(data)


def test_spdy_reply_frame_has_the_syn_reply_type_and_stream_id():
    connection = spdy.SpdyConnection()
    for stream in (1, 3):
        frame = connection.reply(stream)
        assert struct.unpack_from(">HH", frame) == (0x8003, 2)
        assert struct.unpack_from(">I", frame, 8) == (stream,)


def test_frame_of_another_spdy_version_is_rejected():
    with pytest.raises(spdy.SpdyError):
        spdy.SpdyConnection().feed(struct.pack(">HHI", 0x8002, 1, 0))


def test_large_data_frame_is_delivered_before_it_is_complete():
    payload = bytes(range(251)) * 1000
    frame = spdy.data(3, payload, fin=True)
    connection = spdy.SpdyConnection()
    early = connection.feed(frame[:-1])
    [last] = connection.feed(frame[-1:])
    assert [each.fin for each in (*early, last)] == [False, False, False, True]
    assert b"".join(each.data for each in (*early, last)) == payload
