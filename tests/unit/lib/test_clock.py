"""Tests for formatting and parsing RFC 3339 timestamps."""

import time
from datetime import datetime, timedelta, timezone

import pytest

from edgekube.lib.clock import format_micro_time, format_time, local_time, parse_datetime, parse_time


@pytest.mark.parametrize(
    "time", [86400.75, datetime(1970, 1, 2, 2, 0, 0, 750000, timezone(timedelta(hours=2)))]
)
def test_times_are_formatted_in_utc(time):
    assert format_time(time) == "1970-01-02T00:00:00Z"
    assert format_micro_time(time) == "1970-01-02T00:00:00.750000Z"


def test_zero_timestamp_is_formatted_as_an_empty_string():
    assert format_time(0) == format_micro_time(0) == ""


@pytest.mark.parametrize("text", ["1970-01-02T00:00:00.5Z", "1970-01-02T01:00:00.500000999+01:00"])
def test_timestamps_with_offsets_and_nanoseconds_are_parsed(text):
    assert parse_time(text) == parse_datetime(text).timestamp() == 86400.5


@pytest.mark.parametrize("text", ["", "soon", "1970-01-02T00:00:00"])
def test_invalid_timestamp_makes_parse_time_return_zero_and_parse_datetime_raise(text):
    assert parse_time(text) == 0
    with pytest.raises(ValueError, match=f"'{text}'"):
        parse_datetime(text)


def test_local_time_follows_a_change_of_the_time_zone(monkeypatch):
    hours = []
    with monkeypatch.context() as patch:
        for zone in ("UTC0", "CET-1"):
            patch.setenv("TZ", zone)
            hours.append(local_time(0).tm_hour)
    time.tzset()
    assert hours == [0, 1]


def test_time_after_2038_is_formatted_on_every_platform():
    assert format_time(2**32) == "2106-02-07T06:28:16Z"
    with pytest.raises(ValueError, match="out of range"):
        format_time(1e18)
