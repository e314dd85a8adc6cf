"""Counts undervoltage and I/O errors in the kernel's log: no other counter has a dip of two seconds, or a failed write."""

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
"""
Documentation/ABI/testing/dev-kmsg. Priorities above 7 are of user space, and names that a pod chooses
are never a message's beginning. Only reads, writes and flushes: many USB adapters fail every discard.
"""
RECORD_BYTES = 8192
MAX_RECORDS = 20_000


class Occurrences(NamedTuple):
    """How often something was logged, and when last, in seconds since boot."""

    total: int = 0
    last: float = -float("inf")


class KernelLog:
    """Follows /dev/kmsg from the oldest record that the kernel still has."""

    def __init__(self, device: Path) -> None:
        self._device = device
        self._descriptor = -1
        self._found: dict[str, Occurrences] = {}

    def read(self) -> dict[str, Occurrences]:
        """Return occurrences of UNDERVOLTAGE, and of errors by the name of their disk; none without access to the log."""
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
                continue  # Records were overwritten before we came to them.
            except OSError:
                return
            if not record:
                return
            yield record
