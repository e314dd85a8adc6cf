"""The kernel rings when memory goes: real cgroups, a real program that takes it."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from edgekube.board import memory_notifier
from edgekube.board.system_files import SystemFiles

pytestmark = pytest.mark.root
MEMORY = Path(memory_notifier.USAGE)
MB = 1 << 20
TAKE = "import sys, time; kept = bytearray(int(sys.argv[1])); kept[::4096] = b'x' * len(kept[::4096]); time.sleep(30)"

AGAIN = """
import mmap, random, sys
with open(sys.argv[1], "rb") as file:
    view = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
view.madvise(mmap.MADV_RANDOM)
while True:
    view[random.randrange(len(view))]
"""
"""Wants a file that does not quite fit into its memory."""


@pytest.fixture
def group():
    if not (MEMORY / "cgroup.event_control").exists():
        pytest.skip("no cgroup v1")
    folder = MEMORY / f"ekalarm-{os.getpid()}"
    folder.mkdir()
    yield folder
    folder.rmdir()


def run(group, program, *words):
    enter = f"open({str(group / 'cgroup.procs')!r}, 'w').write('0');"
    return subprocess.Popen([sys.executable, "-c", enter + program, *map(str, words)])


async def test_crossing_a_threshold_rings(group, tmp_path):
    (tmp_path / "sys/fs/cgroup").mkdir(parents=True)
    (tmp_path / "sys/fs/cgroup/memory").symlink_to(group)
    bell = asyncio.create_task(memory_notifier.wait_for_memory_growth(SystemFiles(tmp_path), 64 * MB))
    for size, rings in ((8 * MB, False), (80 * MB, True)):
        program = run(group, TAKE, size)
        try:
            await asyncio.wait((bell,), timeout=10 if rings else 0.5)
            assert bell.done() is rings
        finally:
            program.kill()
            program.wait()


async def test_programs_that_wait_for_memory_ring(group, tmp_path, monkeypatch):
    monkeypatch.setattr(
        memory_notifier, "PSI_TRIGGERS", (b"some 20000 2000000\0",)
    )  # Disks here are faster than an SD card.
    if not Path(memory_notifier.PRESSURE).exists():
        pytest.skip("this kernel tells no pressure")
    (tmp_path / "proc").mkdir()
    (tmp_path / "proc/pressure").symlink_to("/proc/pressure")
    with (tmp_path / "file").open("wb") as file:
        file.write(os.urandom(28 * MB))
        file.flush()
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)  # What is read is the reader's.
    (group / "memory.limit_in_bytes").write_text(str(24 * MB))
    program = run(group, AGAIN, tmp_path / "file")
    try:
        await asyncio.wait_for(memory_notifier.wait_for_memory_growth(SystemFiles(tmp_path), 0), 30)
    finally:
        program.kill()
        program.wait()
