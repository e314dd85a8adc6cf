"""Tests the correction of timestamps that were written before the wall clock jumped."""

import pytest

from edgekube.client.control.recorded_times import RecordedTimes
from edgekube.lib.clock import format_time

DAY = 86400.0
NOW = 1_800_000_000.0


class Clocks:
    def __init__(self):
        self.ticks = 100.0
        self.ahead = 0.0
        self.times = RecordedTimes(self.wall, lambda: self.ticks)

    def wall(self):
        return NOW + self.ticks + self.ahead

    def age(self, text):
        return self.wall() - self.times.parse(text)


@pytest.mark.parametrize("step", [DAY, -DAY, 400 * DAY])
def test_timestamp_written_before_a_clock_jump_keeps_its_true_age(step):
    clocks = Clocks()
    clocks.ticks += 50
    early = format_time(clocks.wall())
    clocks.ticks += 50
    clocks.ahead += step
    late = format_time(clocks.wall())
    clocks.ticks += 200
    assert clocks.age(early) == pytest.approx(250, abs=1)
    assert clocks.age(late) == pytest.approx(200, abs=1)
    clocks.ahead += 3 * DAY
    clocks.ticks += 10
    assert clocks.age(early) == pytest.approx(260, abs=1)


def test_clock_jump_correction_ignores_timestamps_from_before_startup():
    clocks = Clocks()
    assert clocks.times.parse("") == 0.0
    assert clocks.times.parse(format_time(NOW - 10 * DAY)) == NOW - 10 * DAY
    clocks.ahead += DAY
    assert clocks.times.parse(format_time(NOW - 10 * DAY)) == NOW - 10 * DAY


def test_clock_jump_tracker_ignores_slow_drift_and_remembers_a_limited_number_of_jumps():
    clocks = Clocks()
    for _ in range(1000):
        clocks.ticks = clocks.ticks + 10
        clocks.ahead = clocks.ahead + 0.1
        clocks.age("")
        clocks.times.place(NOW)
    assert len(clocks.times._eras) == 1
    for _ in range(100):
        clocks.ahead += DAY
        clocks.times.place(NOW)
    assert len(clocks.times._eras) <= 16
