"""Count undervoltage events and I/O errors in the kernel log.

No other counter records a brief voltage dip or a failed write.
"""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

UNDERVOLTAGE = "undervoltage"
RECORD = re.compile(
    rb"^[0-7],\d+,(\d+),[^;\n]*;(?:(?:hwmon hwmon\d+: )?Under-?voltage detected"
    rb"|(?:blk_update_request: )?(?:I/O|critical medium|timeout) error, dev (\w+), sector \d+ op 0x[012]:)",
    re.MULTILINE,
)
"""Matches the relevant records (Documentation/ABI/testing/dev-kmsg).

A pod cannot forge one, because user space messages have priorities above 7, and names that a pod chooses
never start a message. Only reads, writes and flushes count, because many USB adapters fail every discard.
"""
RECORD_BYTES = 8192
MAX_RECORDS = 20_000


class Occurrences(NamedTuple):
    """The number of times that an event appears in the kernel log, and when it last appeared.

    The time is in seconds since boot.
    """

    total: int = 0
    last: float = -float("inf")


class KernelLog:
    """Reads /dev/kmsg incrementally, starting at the oldest record that the kernel still has."""

    def __init__(self, device: Path) -> None:
        self._device = device
        self._descriptor = -1
        self._found: dict[str, Occurrences] = {}

    def read(self) -> dict[str, Occurrences]:
        """Return the counts of undervoltage events and disk I/O errors in the kernel log.

        The keys are UNDERVOLTAGE and the names of the failing disks. The result is empty if the log is not
        accessible.
        """
        for record in self._records():
            for match in RECORD.finditer(record):
                key = match[2].decode() if match[2] else UNDERVOLTAGE
                self._found[key] = Occurrences(
                    self._found.get(key, Occurrences()).total + 1, int(match[1]) / 1e6
                )
        return self._found

    def _records(self) -> Iterator[bytes]:
        for _ in range(MAX_RECORDS):
            try:
                if self._descriptor < 0:
                    self._descriptor = os.open(self._device, os.O_RDONLY | os.O_NONBLOCK)
                record = os.read(self._descriptor, RECORD_BYTES)
            except BrokenPipeError:
                continue  # Some records were overwritten before they were read.
            except OSError:
                return
            if not record:
                return
            yield record
