"""Runs expendable programs in the helpers' cgroup, with the real kernel."""

import asyncio
import os
import shutil
import subprocess
import time
from contextlib import closing
from pathlib import Path

import pytest

from edgekube.agent.kubelet.eviction.helper_cgroup import HelperCgroup
from edgekube.agent.kubelet.local_volumes import sandbox
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.board.linux import LinuxBoard
from edgekube.lib.process.expendable import BACKGROUND, FOLDER, KILLED, URGENT
from edgekube.lib.process.helper_users import BACKUP_USER
from edgekube.lib.process.programs import run_program
from edgekube.testing.board import FakeBoard
from tests.support.runtime.machine import remove_cgroups
from tests.support.tasks import running
from tests.support.waiting import until

pytestmark = pytest.mark.root


@pytest.fixture
async def cgroup(tmp_path):
    """Maintain the cgroup for a node on which the helpers may use 32 MiB, and yield its path."""
    root = f"/helpers-{os.getpid()}"
    board = FakeBoard()
    board.set_stats(memory_available=57 << 20)
    config = KubeletConfig(node_name="pi", node_ip="", data_dir=tmp_path, cgroup_root=root)
    async with running(HelperCgroup(config, board).run()):
        await until((FOLDER / "memory").exists)
        yield f"{root}/helpers"
    shutil.rmtree(FOLDER)
    remove_cgroups(root)


@pytest.mark.usefixtures("cgroup")
async def test_kernel_kills_a_helper_above_the_limit():
    for swap in (FOLDER / "memory/memory.swap.max", FOLDER / "memory/memory.swappiness"):
        if swap.exists():
            swap.write_text("0")
    results = [
        await run_program(*BACKGROUND, "dd", "if=/dev/zero", "of=/dev/null", f"bs={size}", "count=1")
        for size in ("16M", "48M")
    ]
    assert [each.exit_code for each in results] == [0, KILLED]


@pytest.mark.parametrize("is_sandboxed", [False, True])
async def test_helper_has_the_cgroup_and_the_priorities_and_is_found_there(cgroup, tmp_path, is_sandboxed):
    with closing(sandbox.open_sandbox(tmp_path, is_writable=False)) as box:
        script = ("-c", "ionice; read line")
        process = await asyncio.create_subprocess_exec(
            *((*sandbox.drop_privileges(), *BACKGROUND, "sh", *script) if is_sandboxed else ()),
            *(() if is_sandboxed else (*URGENT, *BACKUP_USER.command("sh", *script))),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            preexec_fn=box.entry() if is_sandboxed else None,
        )
        assert await process.stdout.readline() == (b"idle\n" if is_sandboxed else b"best-effort: prio 7\n")
        assert f":{cgroup}\n" in await asyncio.to_thread(Path(f"/proc/{process.pid}/cgroup").read_text)
        # This board sees only the processes that are linked here.
        (tmp_path / "proc").mkdir()
        for name in ("proc/self", f"proc/{os.getpid()}", f"proc/{process.pid}", "run"):
            (tmp_path / name).symlink_to(f"/{name}")
        assert LinuxBoard(tmp_path).kill_expendable(limit=None) == 1
        assert float((FOLDER / "jobs.lock").read_text()) <= time.monotonic()
        await process.communicate()
        assert process.returncode == KILLED
