"""Fuzzes the decoders of untrusted input.

For any input, a decoder must either return a result or raise one of its expected errors. The work that it
does must be bounded by the size of the input.
"""

import signal
import tracemalloc
from contextlib import contextmanager

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.fuzz.decoders import DECODERS

pytestmark = pytest.mark.timeout(900)

EXAMPLES = max(30, settings.default.max_examples - 100)
"""The number of examples per decoder. `make system-test SUITE=edge_cases/fuzz` raises it to about 1,000."""
LONG_INPUT_BYTES = 40_000
"""The size of the input, in bytes, for measuring memory use."""
MEMORY_PER_BYTE = 300
"""The bytes of memory allowed per input byte, which is enough for one small Python object."""
SPARE_BYTES = 4 << 20
HANG_SECONDS = 20
"""The CPU time after which a decoder is considered hung. Decoders normally take milliseconds."""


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


def accepts(decoder, sent):
    """Return True if the decoder accepts the input and False if it raises an expected error.

    Any other exception propagates.
    """
    with no_hang():
        try:
            decoder.run(sent)
        except decoder.refusals:
            return False
    return True


@st.composite
def inputs(draw, decoder):
    """Generate arbitrary bytes, or valid input with parts removed, repeated or inserted."""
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
def test_every_fuzzed_decoder_accepts_its_valid_sample_inputs(name):
    decoder = DECODERS[name]
    assert decoder.seeds, (
        "the decoder needs valid seeds, or it would reject generated input at the first byte"
    )
    assert all(accepts(decoder, seed) for seed in decoder.seeds)


@pytest.mark.parametrize("name", DECODERS)
@settings(max_examples=EXAMPLES)
@given(data=st.data())
def test_decoders_never_hang_or_raise_unexpected_errors_on_fuzzed_input(name, data):
    accepts(DECODERS[name], data.draw(inputs(DECODERS[name])))


@pytest.mark.parametrize("name", DECODERS)
def test_decoder_memory_use_is_bounded_by_the_input_size(name):
    decoder = DECODERS[name]
    for piece in (*decoder.tokens, *decoder.seeds[:2]):
        accepts(decoder, piece)  # This first call loads libraries and tables before the measurement.
        sent = piece * (LONG_INPUT_BYTES // len(piece) + 1)
        tracemalloc.start()
        try:
            accepts(decoder, sent)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert peak < SPARE_BYTES + MEMORY_PER_BYTE * len(sent), piece[:40]
