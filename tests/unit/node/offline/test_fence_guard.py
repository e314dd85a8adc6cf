"""The guard, a real process, against processes in real cgroups."""

import asyncio
import subprocess
import time
import uuid
from contextlib import ExitStack
from pathlib import Path

import pytest

from edgekube.node.offline.guard_process import start_guard

pytestmark = pytest.mark.root


def test_it_kills_the_containers_of_the_pod_whose_time_is_over(tmp_path):
    root = next(each for each in map(Path, ("/sys/fs/cgroup/pids", "/sys/fs/cgroup")) if each.exists())
    uid = str(uuid.uuid4())
    processes = {}
    with ExitStack() as stack:
        (root / f"pod{uid}").mkdir()
        stack.callback((root / f"pod{uid}").rmdir)
        for name in ("conmon", "libpod-1"):
            (cgroup := root / f"pod{uid}" / name).mkdir()
            stack.callback(cgroup.rmdir)
            processes[name] = stack.enter_context(subprocess.Popen(["sleep", "100"]))
            stack.callback(processes[name].kill)
            (cgroup / "cgroup.procs").write_text(str(processes[name].pid))
        deadline = time.monotonic() + 0.5
        (tmp_path / uid).write_text(str(deadline))
        stack.callback((tmp_path / uid).unlink)
        asyncio.run(start_guard(tmp_path))
        assert processes["libpod-1"].wait(30) == -9
        assert time.monotonic() >= deadline
        assert processes["conmon"].poll() is None


def test_a_program_that_cannot_run_is_not_made_a_service_whose_failure_reboots(tmp_path, monkeypatch):
    monkeypatch.setattr("sys.executable", "/bin/false")
    with pytest.raises(OSError, match="the guard exits with code 1"):
        asyncio.run(start_guard(tmp_path))
