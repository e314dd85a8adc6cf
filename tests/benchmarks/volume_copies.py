"""Measures the freeze time, the traffic and the flash writes of standby copies.

The volume is a single SQLite database, which is the worst case, because rsync reads all of a changed file
while the pod is frozen. The database grows by 1% before each copy. A process in its own cgroup commits 20
small rows per second during the copy. The table shows the second such copy. Like all later ones, it updates a
directory that is two copies old.

Both nodes are simulated in one process, with the agent's code, TLS and rsync. Each has an ext4 file system on
a loop device, whose written sectors count as flash writes. Traffic is counted in both directions on a private
loopback interface. The files are in the page cache, so a board will freeze its pod for much longer.

The optional arguments are sizes in MB. The default is 100 and 2000, which needs 7 GB in /var/tmp.
"""

import asyncio
import contextlib
import os
import sqlite3
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil

from edgekube.lab.disk import Disk
from edgekube.lib.libc import libc
from tests.benchmarks.method import compare
from tests.support.kubelet.standby import Pair

MB = 10**6
ROWS_PER_MB = 1000
CLONE_NEWNET = 0x40000000
WRITER = """
import sqlite3, time
database = sqlite3.connect("app.db", isolation_level=None)
print()
for _ in range(72_000):
    database.execute("INSERT INTO rows VALUES (randomblob(100))")
    time.sleep(0.05)
"""


def grow(folder, rows):
    with contextlib.closing(sqlite3.connect(folder / "app.db")) as database, database:
        database.execute("CREATE TABLE IF NOT EXISTS rows (data)")
        database.executemany("INSERT INTO rows VALUES (randomblob(970))", (() for _ in range(rows)))


def written_bytes(disk):
    disk.sync()
    device = disk.folder.stat().st_dev
    return 512 * int(
        Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()[6]
    )


async def measure_copy(pair, title, *, disks):
    def counters():
        flash = {f"flash written on the {disk.folder.name}": written_bytes(disk) for disk in disks}
        return {"sent": psutil.net_io_counters(pernic=True)["lo"].bytes_sent, **flash}

    before = counters()
    started_at = time.monotonic()
    result = await pair.sender.copy()
    return {
        f"{title}: duration, s": time.monotonic() - started_at,
        f"{title}: pod frozen, s": result.frozen_seconds,
        **{f"{title}: {name}, kB": (value - before[name]) / 1000 for name, value in counters().items()},
    }


async def measure_copies(megabytes, *, primary, standby):
    async with Pair(primary.folder.parent, standby.folder).receiving() as pair:
        grow(pair.data, megabytes * ROWS_PER_MB)
        rows = await measure_copy(pair, "First copy", disks=(standby,))
        for _ in range(2):
            grow(pair.data, megabytes * ROWS_PER_MB // 100)
            with pair.pod(WRITER):
                rows |= await measure_copy(pair, "Grown by 1%", disks=(standby,))
        with contextlib.closing(sqlite3.connect(pair.newest / "app.db")) as database:
            assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        with pair.pod("print(); input()"):
            await pair.sender.copy()
            rows |= await measure_copy(pair, "Unchanged", disks=(primary, standby))
        return rows | {"Processes between copies": len(psutil.Process().children(recursive=True))}


def measure(megabytes):
    assert libc().unshare(CLONE_NEWNET) == 0, "The benchmark needs root."
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    with contextlib.ExitStack() as cleanup:
        folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="ekb-", dir="/var/tmp")))
        disks = {
            name: Disk(
                image=folder / f"{name}.img", folder=folder / name, size_bytes=(3 * megabytes + 256) << 20
            )
            for name in ("primary", "standby")
        }
        for disk in disks.values():
            disk.mount()
            cleanup.callback(disk.delete)
        return asyncio.run(measure_copies(megabytes, **disks))


if __name__ == "__main__":
    sizes = [int(argument) for argument in sys.argv[1:]] or [100, 2000]
    compare({f"{size} MB": lambda size=size: measure(size) for size in sizes})
