"""Tests what a program that runs as root can reach from the sandbox."""

import contextlib
import socket
import subprocess
from pathlib import Path

import pytest

from edgekube.agent.kubelet.local_volumes.sandbox import MEMORY_BYTES, open_sandbox

pytestmark = pytest.mark.root


def run_inside(sandbox, script):
    result = subprocess.run(
        ["/bin/bash", "-c", script],
        env={},
        preexec_fn=sandbox.entry(),
        capture_output=True,
        text=True,
        check=False,
    )
    return result.stdout + result.stderr


@pytest.mark.parametrize("is_absolute", [True, False])
def test_symbolic_link_does_not_lead_to_the_host(tmp_path, is_absolute):
    volume = tmp_path / "volume"
    volume.mkdir()
    (volume / "own").write_text("own")
    (tmp_path / "secret").write_text("secret")
    (volume / "link").symlink_to(tmp_path if is_absolute else "..")
    with contextlib.closing(open_sandbox(volume, is_writable=True)) as sandbox:
        assert run_inside(sandbox, "cat /data/own") == "own"
        assert "No such file" in run_inside(sandbox, "cat /data/link/secret")
        run_inside(sandbox, "echo forged > /data/link/secret")
    assert (volume / "link/secret").read_text() == "secret"


@pytest.mark.parametrize("is_writable", [True, False])
def test_only_the_directory_of_a_restore_is_writable(tmp_path, is_writable):
    with contextlib.closing(open_sandbox(tmp_path, is_writable=is_writable)) as sandbox:
        assert ("Read-only" in run_inside(sandbox, "touch /data/new")) != is_writable
        assert "Read-only" in run_inside(sandbox, "touch /usr/bin")
        assert str(tmp_path) not in Path("/proc/self/mountinfo").read_text()
    assert (tmp_path / "new").exists() == is_writable


def test_listener_is_the_only_reachable_port(tmp_path):
    with (
        contextlib.closing(open_sandbox(tmp_path, is_writable=False)) as sandbox,
        socket.create_server(("127.0.0.2", 0)) as host,
    ):
        assert not run_inside(sandbox, f": < /dev/tcp/127.0.0.1/{sandbox.listener.getsockname()[1]}")
        assert "refused" in run_inside(sandbox, f": < /dev/tcp/127.0.0.2/{host.getsockname()[1]}")


def test_written_files_cannot_run_or_fill_the_memory(tmp_path):
    with contextlib.closing(open_sandbox(tmp_path, is_writable=True)) as sandbox:
        assert not run_inside(sandbox, "cp /usr/bin/true / && cp /usr/bin/true /data && /usr/bin/true")
        for copy in ("/true", "/data/true"):
            assert "Permission denied" in run_inside(sandbox, copy)
        assert "No space left" in run_inside(sandbox, f"fallocate --length {2 * MEMORY_BYTES} /large")
