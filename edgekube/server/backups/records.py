"""Defines which restic snapshots count as backups, and which of them the retention keeps.

A node chooses the number, the times and the tags of its snapshots. With `restic forget`, a stolen node could
therefore displace all good backups at once. The server instead writes one record for each backup that it has
requested, in a directory that no node can reach.

A record's file name holds everything that a restore needs, so damage to its content loses no backup.
"""

import hashlib
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from edgekube.api import cron
from edgekube.api.edge.backups import Retention
from edgekube.api.errors import BadRequest, NotFound
from edgekube.lib.clock import utc_datetime

NAME = re.compile(r"(\d{6,12})_(\d{1,11})_(\d{1,11})_([0-9a-f]{12})_([0-9a-f]{64})_([a-z0-9.-]*)\.record")
CLOCK_CHECK_SECONDS = 600.0
"""The longest wait for a scheduled time, because the clock can be changed."""
EXTRA = "extra "
"""The prefix of the request for a backup of the server that neither the schedule nor the owner has caused."""


@dataclass(frozen=True, slots=True, order=True, kw_only=True)
class Record:
    """One backup. Records are ordered by their sequence number, because the clock may have been wrong."""

    volume: str
    """The name of the volume, or "" for the server."""
    number: int
    time: int
    """The Unix time at which the server wrote the record."""
    data_time: int
    """The Unix time of the data, which is never later. For a volume, the node reports it."""
    request: str
    """A digest of the request that caused the backup."""
    snapshot: str

    @property
    def name(self) -> str:
        """The name of the record's file."""
        times = f"{self.time}_{self.data_time}"
        return f"{self.number:06}_{times}_{self.request}_{self.snapshot}_{self.volume}.record"


def request_digest(request: str) -> str:
    """Return the value of `Record.request` for a request."""
    return hashlib.sha256(request.encode()).hexdigest()[:12]


def parse_records(names: Iterable[str]) -> list[Record]:
    """Return the records with these file names, oldest first for each volume. Other names are ignored."""
    return sorted(
        Record(
            number=int(found[1]),
            time=int(found[2]),
            data_time=int(found[3]),
            request=found[4],
            snapshot=found[5],
            volume=found[6],
        )
        for name in names
        if (found := NAME.fullmatch(name))
    )


def select_record(records: Sequence[Record], prefix: str, *, owner: str) -> Record:
    """Return the backup whose ID starts with `prefix`, or the newest one if `prefix` is empty.

    Raises:
        NotFound: There is no such backup. The message names `owner`.
        BadRequest: The prefix is ambiguous.
    """
    found = [record for record in records if record.snapshot.startswith(prefix)]
    if not found:
        raise NotFound(f"{owner} has no backup {prefix}".rstrip())
    if prefix and len({record.snapshot for record in found}) > 1:
        raise BadRequest(f"the IDs of several backups of {owner} start with {prefix}. Specify more digits")
    return found[-1]


def plan_retention(records: Sequence[Record], retention: Retention) -> set[Record]:
    """Return the records to keep. Only periods with a backup count, so time alone deletes nothing.

    The oldest backup is also kept until there are enough periods, which protects a young volume.
    """
    # Any namespace can cause extra backups, so they must not displace the others.
    regular = [each for each in records if each.request != request_digest(EXTRA + each.snapshot)]
    kept = {*records[-retention.last :], *regular[-retention.last :]}
    for count, period in ((retention.daily, "%F"), (retention.weekly, "%G-%V"), (retention.monthly, "%Y-%m")):
        newest = {utc_datetime(record.time).strftime(period): record for record in records}
        kept.update(sorted({*records[:1], *newest.values()}, reverse=True)[:count])
    return kept


def plan_size_pruning(records: Sequence[Record], retention: Retention) -> Sequence[Record]:
    """Return the records to delete at the size limit, which are at most the older half.

    A stolen node can reach the limit at any time, so the last backups of the retention always stay.
    """
    return records[: -retention.last][: len(records) // 2]


def seconds_until_due(schedule: str, *, last: float | None, now: float) -> float:
    """Return the time to wait before checking a cron schedule again, or 0 if the work is due.

    `last` is the time at which the work was last done. A time in the future came from a wrong clock.
    """
    if last is None or last > now + CLOCK_CHECK_SECONDS:
        return 0.0
    due = cron.parse(schedule).next(last)
    return CLOCK_CHECK_SECONDS if due is None else min(max(due - now, 0.0), CLOCK_CHECK_SECONDS)
