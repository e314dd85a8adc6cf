"""Fills the disk of a simulated machine."""

import errno
import os


def fill_disk(filler):
    """Create or extend the file `filler` until its file system has no free block."""
    with filler.open("ab", buffering=0) as file:
        for size in (1 << 20, 4096):
            try:
                while True:
                    os.posix_fallocate(file.fileno(), filler.stat().st_size, size)
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
