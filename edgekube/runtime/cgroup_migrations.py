"""
Cgroup migrations: has the kernel ready to move a new container's processes into their cgroups.

The first move after a quiet time waits for an RCU grace period, 10 to 20 ms; moves that follow closely do not
(cgroup_threadgroup_rwsem). So this process is "moved" to where it is, and does that waiting while the runtime mounts the
container's files. The mount option `favordynmods` (cgroup-v2.rst) does the same for good, at a cost to every fork and exit.
"""

import asyncio
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from edgekube.runtime.cgroups import Cgroups

REPEAT_SECONDS = 0.008
"""Less than a grace period, after which the kernel would be as before."""
MAX_MOVES = 32
"""For one start; one that takes longer gains nothing that anybody would notice."""


class CgroupMigrations:
    """Moves this process to its own cgroup, in a thread; `membership` tells which that is (cgroups(7))."""

    def __init__(self, cgroups: Cgroups, *, membership: Path = Path("/proc/self/cgroup")) -> None:
        self._cgroups, self._membership = cgroups, membership
        self._is_expected = False

    @contextmanager
    def expected(self) -> Iterator[None]:
        """Keep the kernel ready inside of this context; no-op inside of another."""
        if self._is_expected:
            yield
            return
        over = threading.Event()
        asyncio.get_running_loop().run_in_executor(None, self._move_until, over)
        self._is_expected = True
        try:
            yield
        finally:
            self._is_expected = False
            over.set()

    def _move_until(self, over: threading.Event) -> None:
        with suppress(OSError):
            for _ in range(MAX_MOVES):
                if (processes := self._own_processes()) is None:
                    return
                with processes.open("r+b", buffering=0) as file:
                    # Only where it is indeed: in a cgroup namespace the same path may be another cgroup.
                    if b"%d" % os.getpid() not in file.read().split():
                        return
                    file.write(b"0")
                if over.wait(REPEAT_SECONDS):
                    return

    def _own_processes(self) -> Path | None:
        """Return the file cgroup.procs of this process's cgroup; of v1 in a hierarchy that limits no speed."""
        wanted = "" if self._cgroups.version == 2 else "pids"
        for line in self._membership.read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if controllers == wanted:
                return self._cgroups.folder(wanted, path) / "cgroup.procs"
        return None
