"""Measures the SQLite store's puts per second and bytes written per put.

  python tests/benchmarks/store.py [--dir DIR] [--puts N] [--size BYTES] [--keys N]

DIR must be on the storage device that you want to measure. The byte count covers what SQLite passes to the
kernel (the write-ahead log and checkpoints). The file system adds its own overhead, usually one 4 KiB page
and a journal entry per sync.
"""

import argparse
import asyncio
import random
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from edgekube.api.resource import Durability
from edgekube.apiserver.store.sqlite import SqliteStore


@dataclass
class Measurement:
    seconds: float
    written: int
    commits: int
    synced: int


def bytes_written() -> int:
    lines = Path("/proc/self/io").read_text().splitlines()
    return int(dict(line.split(": ") for line in lines)["wchar"])


def value(size: int) -> bytes:
    """Return incompressible bytes whose length varies slightly, like an object whose status changes."""
    return random.randbytes(size + random.randrange(-16, 17))


async def fill(store: SqliteStore, keys: int, size: int) -> dict[str, int]:
    names = [f"/registry/pods/default/pod-{index:05}" for index in range(keys)]
    records = []
    for start in range(0, keys, 500):
        chunk = names[start : start + 500]
        records += await asyncio.gather(*(store.put(name, value(size), expected=0) for name in chunk))
    return {record.key: record.revision for record in records}


async def measure(
    store: SqliteStore, revisions: dict[str, int], writers: int, puts: int, size: int, durability: Durability
):
    names = list(revisions)
    share = len(names) // writers

    async def write(index: int) -> None:
        own_keys = names[index * share : (index + 1) * share]
        for _ in range(puts // writers):
            name = random.choice(own_keys)
            record = await store.put(name, value(size), expected=revisions[name], durability=durability)
            revisions[name] = record.revision

    bytes_before = bytes_written()
    commits = store.counters.commits
    synced = store.counters.synced
    start = time.perf_counter()
    await asyncio.gather(*(write(index) for index in range(writers)))
    seconds = time.perf_counter() - start
    return Measurement(
        seconds,
        bytes_written() - bytes_before,
        store.counters.commits - commits,
        store.counters.synced - synced,
    )


async def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--dir", type=Path, default=None)
    parser.add_argument("--puts", type=int, default=3200)
    parser.add_argument("--size", type=int, default=1500)
    parser.add_argument("--keys", type=int, default=5000)
    options = parser.parse_args()
    random.seed(1)
    print(f"{options.keys} keys of {options.size} bytes, {options.puts} puts")
    print(f"{'class':10}{'writers':>8}{'puts/s':>10}{'KB/put':>9}{'commits':>9}{'syncs':>7}")
    with tempfile.TemporaryDirectory(dir=options.dir) as folder:
        store = SqliteStore(Path(folder) / "state.db")
        revisions = await fill(store, options.keys, options.size)
        for durability in Durability:
            for writers in (1, 64):
                result = await measure(store, revisions, writers, options.puts, options.size, durability)
                print(
                    f"{durability.value:10}{writers:8}{options.puts / result.seconds:10.0f}"
                    f"{result.written / options.puts / 1000:9.2f}{result.commits:9}{result.synced:7}"
                )
        await store.close()


if __name__ == "__main__":
    asyncio.run(main())
