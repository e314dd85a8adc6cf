"""Test how the Retry-After header is read."""

import pytest

from edgekube.host.runtime.registry.rate_limits import retry_after_seconds


@pytest.mark.parametrize(
    ("value", "seconds"),
    [("120", 120), ("Fri, 31 Dec 1999 23:59:59 GMT", 59), ("9" * 5000, 3600), ("soon", 0), ("-5", 0)],
    ids=["seconds", "date", "huge", "text", "negative"],
)
def test_retry_after_is_a_number_or_a_date_on_the_registrys_clock(value, seconds):
    assert retry_after_seconds({"retry-after": value, "date": "Fri, 31 Dec 1999 23:59:00 GMT"}) == seconds
