"""Test the real fencing guard process against processes in real cgroups."""

import asyncio
import subprocess
import time
import uuid
from contextlib import ExitStack
from pathlib import Path

import pytest

from edgekube.agent.kubelet.offline.guard_process import start_guard

pytestmark = pytest.mark.root


def test_fencing_kills_the_containers_of_a_pod_on_an_offline_node_after_the_deadline(tmp_path):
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


def test_starting_the_pod_fencing_process_raises_an_error_if_it_cannot_run(tmp_path, monkeypatch):
    """A broken guard must not be installed as a service, because its failure reboots the node."""
    monkeypatch.setattr("sys.executable", "/bin/false")
    with pytest.raises(OSError, match="the fencing guard exited with code 1"):
        asyncio.run(start_guard(tmp_path))
