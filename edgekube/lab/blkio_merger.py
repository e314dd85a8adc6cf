"""Keep the pods of a simulated machine in the root blkio cgroup while the speed of its disk is limited.

In cgroup v1, a limit on a disk applies to one cgroup and not to its descendants. The kernel's writeback
belongs to the root cgroup, so all processes must be there to share one limit.

This program runs in the machine's PID namespace, and imports only the standard library. Its arguments are the
machine's blkio cgroup, the file with the limits, and the disk's device number.
"""

import contextlib
import os
import sys
import time
from pathlib import Path

POLL_SECONDS = 0.05
"""A process that enters a container is not limited for up to this time."""


def main() -> None:
    """Move processes to the root cgroup until the limit is removed."""
    machine, limits, device = sys.argv[1:]
    root = Path(limits).with_name("cgroup.procs")
    while device in Path(limits).read_text().split():
        for folder, _, _ in os.walk(machine):
            with contextlib.suppress(OSError):  # A process or a cgroup can disappear at any time.
                for pid in Path(folder, "cgroup.procs").read_text().split():
                    root.write_text(pid)
        time.sleep(POLL_SECONDS)


if __name__ == "__main__":
    main()
