"""Tests the kernel's memory notifications with real cgroups and a real process that allocates memory."""

import asyncio
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from edgekube.host.board import memory_notifier
from edgekube.host.board.system_files import SystemFiles

pytestmark = pytest.mark.root
MEMORY = Path(memory_notifier.USAGE)
MB = 1 << 20
ALLOCATE_SCRIPT = (
    "import sys, time; kept = bytearray(int(sys.argv[1])); kept[::4096] = b'x' * len(kept[::4096]); "
    "time.sleep(30)"
)

THRASH_SCRIPT = """
import mmap, random, sys
with open(sys.argv[1], "rb") as file:
    view = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
view.madvise(mmap.MADV_RANDOM)
while True:
    view[random.randrange(len(view))]
"""
"""A script that causes memory pressure by reading a file that is slightly larger than its memory limit."""


@pytest.fixture
def group():
    if not (MEMORY / "cgroup.event_control").exists():
        pytest.skip("cgroup v1 is not available")
    folder = MEMORY / f"ekalarm-{os.getpid()}"
    folder.mkdir()
    yield folder
    folder.rmdir()


@pytest.fixture
def file_on_disk():
    """An open file whose pages the kernel can evict. Debian 13 keeps /tmp in memory, so it is in /var/tmp."""
    with tempfile.NamedTemporaryFile(dir="/var/tmp") as file:
        yield file


def run(group, program, *args):
    enter = f"open({str(group / 'cgroup.procs')!r}, 'w').write('0');"
    return subprocess.Popen([sys.executable, "-c", enter + program, *map(str, args)])


async def test_kernel_memory_notification_fires_only_when_cgroup_usage_crosses_the_threshold(group, tmp_path):
    (tmp_path / "sys/fs/cgroup").mkdir(parents=True)
    (tmp_path / "sys/fs/cgroup/memory").symlink_to(group)
    notification = asyncio.create_task(memory_notifier.wait_for_memory_growth(SystemFiles(tmp_path), 64 * MB))
    for size, should_fire in ((8 * MB, False), (80 * MB, True)):
        program = run(group, ALLOCATE_SCRIPT, size)
        try:
            await asyncio.wait((notification,), timeout=10 if should_fire else 0.5)
            assert notification.done() is should_fire
        finally:
            program.kill()
            program.wait()


async def test_kernel_memory_notification_fires_on_memory_pressure_stalls(
    group, file_on_disk, tmp_path, monkeypatch
):
    monkeypatch.setattr(
        memory_notifier, "PSI_TRIGGERS", (b"some 20000 2000000\0",)
    )  # Use a lower threshold, because a test machine's disk is faster than an SD card.
    if not Path(memory_notifier.PRESSURE).exists():
        pytest.skip("this kernel does not provide pressure stall information")
    (tmp_path / "proc").mkdir()
    (tmp_path / "proc/pressure").symlink_to("/proc/pressure")
    file_on_disk.write(os.urandom(28 * MB))
    file_on_disk.flush()
    os.fdatasync(file_on_disk.fileno())  # tests/conftest.py skips os.fsync for this disk.
    # Drop the cached pages, so that they are charged to the cgroup that reads them next.
    os.posix_fadvise(file_on_disk.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    (group / "memory.limit_in_bytes").write_text(str(24 * MB))
    program = run(group, THRASH_SCRIPT, file_on_disk.name)
    try:
        await asyncio.wait_for(memory_notifier.wait_for_memory_growth(SystemFiles(tmp_path), 0), 30)
    finally:
        program.kill()
        program.wait()
