"""Tests how writes are delayed when another controller overwrites the same field."""

from edgekube.api.resource import Key
from edgekube.client.control.overwrites import OverwriteBackoff

KEY = Key("default", "web")


def test_repeated_value_is_delayed_more_each_time_but_a_new_value_is_not():
    now = 0.0
    backoff = OverwriteBackoff(lambda: now)
    delays = []
    for _ in range(11):
        delays.append(backoff.delay(KEY, "a"))
        now += delays[-1]
        backoff.record(KEY, "a")
    assert delays == [0, 0, 30, 60, 120, 240, 480, 960, 1920, 3600, 3600]
    assert backoff.delay(KEY, "b") == 0
    now += 24 * 3600
    backoff.record(KEY, "a")
    assert backoff.delay(KEY, "a") == 0
