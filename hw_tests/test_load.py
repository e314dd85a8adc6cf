"""Test the power supply and cooling while all CPUs are busy.

The load stops by itself, even if the SSH connection breaks.
"""

import pytest

from .sensors import SCRIPT, Readings, summary


@pytest.mark.needs("load")
def test_board_has_no_undervoltage_or_throttling_under_load(board, options, note):
    """Temperature, throttling and voltage under load."""
    seconds = options.sample_seconds
    script = f"""
        for _ in $(seq $(nproc)); do timeout {seconds} sha512sum /dev/zero & done
        while kill -0 $! 2>/dev/null; do {SCRIPT} sleep 1; done; wait
    """
    readings = Readings(board.run(script, seconds=seconds))
    note(f"{seconds} s")
    note(summary(readings) or pytest.skip("the board has no sensors"))
    assert not readings.faults, ", ".join(readings.faults)
