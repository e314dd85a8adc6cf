"""Runs expendable programs in the helpers' cgroup, with the real kernel."""

import asyncio
import os
import shutil
import subprocess
import time
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest

from edgekube.agent.kubelet.eviction.helper_cgroup import HelperCgroup
from edgekube.agent.kubelet.local_volumes import sandbox
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.board.linux import LinuxBoard
from edgekube.lib.process.expendable import BACKGROUND, FOLDER, KILLED, SERVICE, URGENT
from edgekube.lib.process.helper_users import BACKUP_USER
from edgekube.lib.process.programs import run_program
from edgekube.testing.board import FakeBoard
from tests.support.runtime.machine import remove_cgroups
from tests.support.tasks import running
from tests.support.waiting import until

pytestmark = pytest.mark.root


async def allocate(launcher, mebibytes):
    command = ("dd", "if=/dev/zero", "of=/dev/null", f"bs={mebibytes}M", "count=1")
    return (await run_program(*launcher, *command)).exit_code


@asynccontextmanager
async def limited(root, mebibytes):
    """Maintain the cgroup for a node on which the helpers may use this much more memory."""
    board = FakeBoard()
    board.set_stats(memory_available=(25 + mebibytes) << 20)
    config = KubeletConfig(node_name="pi", node_ip="", data_dir=Path("/unused"), cgroup_root=root)
    async with running(HelperCgroup(config, board).run()):
        await until((FOLDER / "memory").exists)
        yield


@pytest.fixture
def root():
    path = f"/helpers-{os.getpid()}"
    yield path
    shutil.rmtree(FOLDER)
    remove_cgroups(path)


@pytest.fixture
async def cgroup(root):
    async with limited(root, 32):
        yield f"{root}/helpers"


@pytest.mark.usefixtures("cgroup")
async def test_kernel_kills_a_helper_above_the_limit():
    assert [await allocate(BACKGROUND, size) for size in (16, 48)] == [0, KILLED]


@pytest.mark.usefixtures("cgroup")
async def test_service_runs_on_a_node_that_has_no_room_for_jobs():
    assert [await allocate(launcher, 48) for launcher in (URGENT, SERVICE)] == [KILLED, 0]


async def test_kernel_kills_a_pull_and_not_the_larger_backup_next_to_it(root):
    async with limited(root, 96):
        backup = await asyncio.create_subprocess_exec(
            *(*BACKGROUND, "dd", "if=/dev/zero", "bs=64M", "count=1", "status=none"), stdout=subprocess.PIPE
        )
        await backup.stdout.read(1)
        assert 60 <= LinuxBoard().expendable_bytes() >> 20 <= 70
    async with limited(root, 32):
        assert [await allocate(URGENT, size) for size in (16, 48)] == [0, KILLED]
    await backup.communicate()
    assert backup.returncode == 0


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
        group = "background" if is_sandboxed else "urgent"
        assert f":{cgroup}/{group}\n" in await asyncio.to_thread(
            Path(f"/proc/{process.pid}/cgroup").read_text
        )
        # This board sees only the processes that are linked here.
        (tmp_path / "proc").mkdir()
        for name in ("proc/self", f"proc/{os.getpid()}", f"proc/{process.pid}", "run"):
            (tmp_path / name).symlink_to(f"/{name}")
        assert LinuxBoard(tmp_path).kill_expendable(limit=None) == 1
        assert float((FOLDER / "jobs.lock").read_text()) <= time.monotonic()
        await process.communicate()
        assert process.returncode == KILLED
