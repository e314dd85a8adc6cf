"""Tests the retention of backups."""

from edgekube.api.edge.backups import Retention
from edgekube.lib.clock import parse_time
from edgekube.server.backups.records import Record, parse_records, plan_retention


def records_at(*hours):
    return [
        Record(
            volume="pvc-1",
            number=number,
            time=int(parse_time(f"{hour}:00:00Z")),
            data_time=1,
            request="0" * 12,
            snapshot=f"{number:064}",
        )
        for number, hour in enumerate(hours, 1)
    ]


def kept(records, **counts):
    retention = Retention(**{"last": 1, "daily": 0, "weekly": 0, "monthly": 0} | counts)
    return sorted(record.number for record in plan_retention(records, retention))


def test_retention_keeps_the_newest_backup_of_each_period():
    records = records_at(
        "2026-01-05T03", "2026-01-30T03", "2026-03-01T03", "2026-03-02T03", "2026-03-03T03", "2026-03-03T09"
    )
    assert kept(records, last=2) == [5, 6]
    assert kept(records, daily=2) == [4, 6]
    assert kept(records, weekly=2) == [3, 6]
    assert kept(records, monthly=2) == [2, 6]
    assert kept(records, monthly=3) == [1, 2, 6]


def test_wrong_clock_does_not_change_which_backup_is_the_newest():
    records = records_at("2099-01-01T00", "2026-01-01T00", "1970-01-02T00")
    assert kept(parse_records(["notes.txt", *(record.name for record in reversed(records))]), daily=1) == [3]
