"""Tests the validation and the expiry of a node's report of security updates."""

import pytest

from edgekube.api.edge.os_updates import OS_UPDATES_ANNOTATION, OsUpdates, read_os_updates


@pytest.mark.parametrize(
    "field",
    ['"count": -1', '"count": 100000', '"count": "<b>"', '"listsTime": 999999999999', '"x": ' + "[" * 5000],
    ids=["negative", "large", "text", "year", "deep"],
)
def test_invalid_report_is_unknown(field):
    def read(text):
        return read_os_updates({OS_UPDATES_ANNOTATION: '{"rebootRequired": true, ' + text + "}"})

    assert read('"count": 1') == OsUpdates(count=1, reboot_required=True)
    assert read(field) == OsUpdates()


@pytest.mark.parametrize(("age_days", "expected"), [(6, 0), (8, None), (-365, None)])
def test_count_needs_lists_with_a_recent_date(age_days, expected):
    assert OsUpdates(count=0, lists_time=10**9).current_count(10**9 + age_days * 86400) == expected
