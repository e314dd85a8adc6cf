"""Writes to a SQLite store in all durability classes at once, until the process is killed.

The only argument is the database file. Each acknowledged write is printed immediately as "key revision step".
"""

import asyncio
import os
import sys
from pathlib import Path

from edgekube.api.resource import Durability
from edgekube.apiserver.store.sqlite import SqliteStore


async def write(store, index, durability):
    key = f"/{durability.value}/{index}"
    current = await store.get(key)
    step, revision = (int(current.value), current.revision) if current else (0, 0)
    while True:
        step += 1
        record = await store.put(key, b"%d" % step, expected=revision, durability=durability)
        revision = record.revision
        os.write(1, f"{key} {revision} {step}\n".encode())


async def main():
    store = SqliteStore(Path(sys.argv[1]))
    async with asyncio.TaskGroup() as group:
        for index, durability in enumerate([Durability.DURABLE, Durability.SOFT, Durability.VOLATILE] * 4):
            group.create_task(write(store, index, durability))


asyncio.run(main())
