"""Whatever bytes strangers send, a decoder answers or refuses: no other exception, no work beyond their size."""

import signal
import tracemalloc
from contextlib import contextmanager

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.fuzz.decoders import DECODERS

pytestmark = pytest.mark.timeout(900)

EXAMPLES = max(30, settings.default.max_examples - 100)
"""A brief look each time; `make system-test SUITE=fuzz` tries its thousand."""
LONG = 40_000
"""Bytes of input that memory is measured with."""
MEMORY_PER_BYTE = 300
"""Bytes of memory that a byte may take: a small object of Python each."""
SPARE_BYTES = 4 << 20
HANG_SECONDS = 20
"""CPU seconds after which a decoder hangs. No measure of speed: all take milliseconds."""


@contextmanager
def no_hang():
    def stop(_number, _frame):
        raise AssertionError("the decoder hangs")

    before = signal.signal(signal.SIGVTALRM, stop)
    signal.setitimer(signal.ITIMER_VIRTUAL, HANG_SECONDS)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, before)


def answered(decoder, sent):
    """Whether a decoder answers rather than refuses; any other exception passes."""
    with no_hang():
        try:
            decoder.run(sent)
        except decoder.refusals:
            return False
    return True


@st.composite
def inputs(draw, decoder):
    """Valid input with pieces left out, repeated and put in; or anything at all."""
    sent = bytearray(draw(st.sampled_from((b"", *decoder.seeds))))
    pieces = st.sampled_from(decoder.tokens or (b"\0",)) | st.binary(max_size=8)
    for _ in range(draw(st.integers(0, 4))):
        start = draw(st.integers(0, len(sent)))
        end = draw(st.integers(start, min(len(sent), start + 40)))
        times = draw(st.sampled_from((0, 1, 1, 2, 50, 2000)))
        piece = draw(pieces) if draw(st.booleans()) else bytes(sent[start:end])
        sent[start:end] = piece * times
    return bytes(sent)


@pytest.mark.parametrize("name", DECODERS)
def test_valid_input_is_answered(name):
    decoder = DECODERS[name]
    assert decoder.seeds, "without valid input to start from, generated input ends at the first byte"
    assert all(answered(decoder, seed) for seed in decoder.seeds)


@pytest.mark.parametrize("name", DECODERS)
@settings(max_examples=EXAMPLES)
@given(data=st.data())
def test_any_input_is_answered_or_refused(name, data):
    answered(DECODERS[name], data.draw(inputs(DECODERS[name])))


@pytest.mark.parametrize("name", DECODERS)
def test_memory_is_bounded_by_the_size_of_the_input(name):
    decoder = DECODERS[name]
    for piece in (*decoder.tokens, *decoder.seeds[:2]):
        answered(decoder, piece)  # Loads libraries and tables.
        sent = piece * (LONG // len(piece) + 1)
        tracemalloc.start()
        try:
            answered(decoder, sent)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert peak < SPARE_BYTES + MEMORY_PER_BYTE * len(sent), piece[:40]
