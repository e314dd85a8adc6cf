"""Simulates power cuts while a process writes to the SQLite store.

Usage: `power_cut.py FOLDER WRITES...`. Run it in its own mount namespace. Each WRITES argument is one round.

The store is on a dedicated ext4 image. After that many acknowledged writes, the file system is shut down
without flushing anything, as if the board had lost power, and is then mounted again. The script prints, as
JSON, the acknowledged writes of each round and what the store contained afterward.

Unlike on a real board, the writer keeps running for a moment. An fsync(2) that is in progress while ext4
shuts down can succeed even though its journal was discarded (jbd2_complete_transaction finds no transaction
to wait for). Writes that are acknowledged after the shutdown began are therefore reported as `late`. A real
board could not have acknowledged them.
"""

import asyncio
import fcntl
import json
import os
import select
import struct
import subprocess
import sys
from pathlib import Path

from edgekube.store.sqlite import SqliteStore

EXT4_IOC_SHUTDOWN = 0x8004587D
NO_LOG_FLUSH = 2
WRITER = Path(__file__).with_name("writer.py")


def shut_down(mount):
    handle = os.open(mount, os.O_RDONLY)
    try:
        fcntl.ioctl(handle, EXT4_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
    finally:
        os.close(handle)


def write_until_the_cut(mount, lines):
    """Return the writes that were acknowledged before the power cut, and those after it began."""
    with subprocess.Popen(
        [sys.executable, WRITER, mount / "state.db"],
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        bufsize=0,
    ) as child:
        output = b""
        while output.count(b"\n") < lines:
            output += os.read(child.stdout.fileno(), 1 << 16)
        while select.select([child.stdout], [], [], 0)[0]:
            output += os.read(child.stdout.fileno(), 1 << 16)
        shut_down(mount)
        child.kill()
        everything = output + child.stdout.read()
    return parse_acknowledgments(output), parse_acknowledgments(everything[output.rfind(b"\n") + 1 :])


def parse_acknowledgments(output):
    found = [line.decode().split() for line in output.splitlines(keepends=True) if line.endswith(b"\n")]
    return [(key, int(revision), int(step)) for key, revision, step in found]


async def read(mount):
    store = SqliteStore(mount / "state.db")
    try:
        records = {record.key: int(record.value) for record in (await store.list("")).records}
        return {"revision": await store.revision(), "records": records}
    finally:
        await store.close()


def main():
    folder = Path(sys.argv[1])
    rounds = [int(text) for text in sys.argv[2:]]
    image = folder / "disk.img"
    mount = folder / "disk"
    mount.mkdir()
    image.touch()
    os.truncate(image, 64 << 20)
    subprocess.run(["mkfs.ext4", "-q", "-F", image], check=True)
    attach = ["mount", "-o", "loop", image, mount]
    results = []
    subprocess.run(attach, check=True)
    for lines in rounds:
        acknowledged, late = write_until_the_cut(mount, lines)
        subprocess.run(["umount", mount], check=True)
        subprocess.run(attach, check=True)
        results.append({"acknowledged": acknowledged, "late": late, **asyncio.run(read(mount))})
    subprocess.run(["umount", mount], check=True)
    print(json.dumps(results))


main()
