"""Tests `edgekube status` in a process that simulates a system other than Linux."""

import subprocess
import sys

from tests.support.kubeconfig import write_kubeconfig
from tests.support.ports import free_port


def test_status_command_runs_without_linux_only_modules(tmp_path):
    script = """
import ssl, subprocess, sys, os, asyncio, pathlib
from edgekube.cli.main import main
sys.platform = "darwin"
blocked = ("fcntl", "termios", "pwd", "grp", "resource", "pyroute2", "psutil", "uvloop")
sys.modules.update(dict.fromkeys(blocked))
del os.geteuid
main()
"""
    (tmp_path / ".kube").mkdir()
    write_kubeconfig(tmp_path / ".kube" / "config", f"https://127.0.0.1:{free_port()}")
    command = [sys.executable, "-c", script, "status"]
    result = subprocess.run(command, env={"HOME": str(tmp_path)}, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (4, "")
    assert "FAIL ConnectionRefused" in result.stdout
