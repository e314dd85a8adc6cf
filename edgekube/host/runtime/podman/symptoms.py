"""Summarizes how a container has failed, so that a new failure can be distinguished from a repeated one."""

import os
import zlib
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

TAIL_BYTES = 4096
TAIL_LINES = 10
DIGITS = frozenset(b"0123456789")


class FinishedRun(NamedTuple):
    """The result of a container that has exited. `log_path` is "" if it has no log."""

    run_seconds: float
    exit_code: int
    log_path: str


REJECTED = FinishedRun(run_seconds=0.0, exit_code=0, log_path="")
"""Stands for a request that podman has rejected, so that no container ran."""


def symptom_of(run: FinishedRun) -> int:
    """Return a checksum of the exit code and the last output. This call blocks.

    The exit code is not enough, because an interpreter exits with 1 after any error. Words with digits, such
    as times and IDs, are ignored. So is the order, in which stdout and stderr may differ between runs.
    """
    lines: list[bytes] = []
    with suppress(OSError), Path(run.log_path).open("rb") as file:
        start = file.seek(max(0, file.seek(0, os.SEEK_END) - TAIL_BYTES))
        # The first line is incomplete unless the whole file is read.
        lines = file.read(TAIL_BYTES).splitlines()[1 if start else 0 :]
    words = {word for line in lines[-TAIL_LINES:] for word in line.split() if DIGITS.isdisjoint(word)}
    return zlib.crc32(b" ".join([b"%d" % run.exit_code, *sorted(words)]))
