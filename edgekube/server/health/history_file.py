"""Store the metrics and the interruptions of the nodes in a file that survives a power cut.

The file is a log to which each save appends only what has changed, because that costs the SD card the least.
Each line is one `HistoryRecord`, encoded as msgpack, compressed with zlib and converted to base64. The
checksum of zlib reveals damage, so a damaged or incomplete line loses only its own record. When the file has
doubled in size, it is replaced atomically with the merged content of its records.

The history is not in the store. Its periodic writes would cause a snapshot of an otherwise idle cluster, and
damage to it would need a repair although nothing depends on it.
"""

import asyncio
import base64
import binascii
import logging
import os
import threading
import zlib
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from edgekube.api.kinds.edgekube_v1 import Interruption
from edgekube.lib.filesystem.files import write_atomic
from edgekube.lib.formats.decoding import MalformedData, decode_msgpack, inflate
from edgekube.server.health.history import UsageSamples, merge_samples

log = logging.getLogger(__name__)

MAX_INTERRUPTIONS = 1000
MAX_PER_BOARD = 50
"""The limit per node prevents a flapping or malicious node from displacing the entries of other nodes."""
MAX_BOOT_IDS = 10_000
MAX_RECORD_BYTES = 64 << 20
MIN_GROWTH_BYTES = 128 << 10
"""A small file grows by this amount before it is rewritten."""


class HistoryRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The changes to the history since the previous record, or the merged content of several records.

    Attributes:
        time: The Unix time at which the record was written, or 0 if there is no history.
        is_final: Whether the server wrote the record while it was stopping in an orderly way.
        interruptions: The interruptions that have begun or changed.
        boot_ids: The new boot IDs of nodes, by Board UID. They reveal reboots while the server was down.
    """

    time: int = 0
    is_final: bool = False
    usage: UsageSamples = UsageSamples()
    interruptions: tuple[Interruption, ...] = ()
    boot_ids: dict[str, str] = {}


def merge_records(records: Sequence[HistoryRecord]) -> HistoryRecord:
    """Combine records, given from oldest to newest, and drop what exceeds the limits of the history."""
    if not records:
        return HistoryRecord()
    by_name = {each.metadata.name: each for record in records for each in record.interruptions}
    boot_ids = {uid: boot_id for record in records for uid, boot_id in record.boot_ids.items()}
    return msgspec.structs.replace(
        records[-1],
        usage=merge_samples([record.usage for record in records]),
        interruptions=_newest(by_name.values()),
        boot_ids=dict(list(boot_ids.items())[-MAX_BOOT_IDS:]),
    )


def _newest(interruptions: Iterable[Interruption]) -> tuple[Interruption, ...]:
    """Return the interruptions that fit the limits, oldest first. Ongoing ones are kept before others."""
    counts: Counter[str] = Counter()
    kept = []
    for each in sorted(interruptions, key=lambda each: (bool(each.end), -int(each.metadata.name))):
        counts[each.node] += 1
        if counts[each.node] <= MAX_PER_BOARD:
            kept.append(each)
    return tuple(sorted(kept[:MAX_INTERRUPTIONS], key=lambda each: int(each.metadata.name)))


class HistoryFile:
    """The history file of one server. Its methods block, and may be called from any thread.

    Attributes:
        recording: The lock that a server holds while it records as the leader or as a follower. A new leader
            therefore loads the file only after it has written its last record as a follower.
        was_written: Whether this process has saved a record.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.recording = asyncio.Lock()
        self.was_written = False
        self._access = threading.Lock()
        self._rewrite_at_bytes = MIN_GROWTH_BYTES

    def load(self) -> HistoryRecord:
        """Return the merged content of all intact records, which is empty if there are none."""
        with self._access:
            return merge_records(self._read())

    def append(self, records: Sequence[HistoryRecord]) -> None:
        """Add records, and return when they have reached the disk. Raise OSError on failure."""
        with self._access:
            if self.path.exists() and self.path.stat().st_size < self._rewrite_at_bytes:
                with self.path.open("ab") as file:
                    file.write(b"".join(map(_encode, records)))
                    file.flush()
                    os.fdatasync(file.fileno())
            else:
                merged = merge_records([*self._read(), *records])
                # With two lines, one damaged bit does not destroy both kinds of history.
                usage = HistoryRecord(time=merged.time, usage=merged.usage)
                content = _encode(usage) + _encode(msgspec.structs.replace(merged, usage=UsageSamples()))
                write_atomic(self.path, content)
                self._rewrite_at_bytes = 2 * len(content) + MIN_GROWTH_BYTES
            self.was_written = True

    def _read(self) -> list[HistoryRecord]:
        try:
            content = self.path.read_bytes()
        except FileNotFoundError:
            return []
        except OSError as error:
            log.warning("cannot read the history of the nodes from %s: %s", self.path, error.strerror)
            return []
        lines = content.split()
        records = [record for line in lines if (record := _decode(line)) is not None]
        # The first two lines are the result of the last rewrite. Without this limit, every start of the
        # server would rewrite the file of a large fleet.
        self._rewrite_at_bytes = 2 * sum(map(len, lines[:2])) + MIN_GROWTH_BYTES
        if damaged := len(lines) - len(records):
            log.warning("skipped %d damaged records in %s, so the history has gaps", damaged, self.path)
            self._rewrite_at_bytes = 0
        return records


def _encode(record: HistoryRecord) -> bytes:
    # The line break comes first, so that it ends a line that a power cut has left incomplete.
    return b"\n" + base64.b64encode(zlib.compress(msgspec.msgpack.encode(record)))


def _decode(line: bytes) -> HistoryRecord | None:
    with suppress(binascii.Error, MalformedData):
        return decode_msgpack(inflate(base64.b64decode(line, validate=True), MAX_RECORD_BYTES), HistoryRecord)
    return None
