"""Tests `edgekube status` with unreachable servers and on systems other than Linux."""

import json
import socket
import subprocess
import sys

import pytest

from edgekube.cli.main import run
from tests.support.kubeconfig import write_kubeconfig
from tests.support.ports import free_port


@pytest.fixture
def problem_of(tmp_path, capsys):
    def check(server):
        flag = write_kubeconfig(tmp_path / "config", server)
        assert run(["status", flag, "--request-timeout=0.2s", "-o", "json"]) == 4
        report = json.loads(capsys.readouterr().out)
        assert report["healthy"] is False
        (problem,) = report["problems"]
        return problem

    return check


def test_status_command_distinguishes_a_refused_connection_from_a_timeout(problem_of, monkeypatch):
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _host, *arguments: resolve("127.0.0.1", *arguments))
    port = free_port()
    assert problem_of(f"https://pi.invalid:{port}")["reason"] == "ConnectionRefused"
    with socket.create_server(("127.0.0.1", port)):
        problem = problem_of(f"https://pi.invalid:{port}")
    assert problem["reason"] == "Timeout"
    assert f"TCP port {port}" in problem["fix"]


def test_status_command_names_the_host_whose_dns_lookup_failed_and_suggests_viewing_the_kubeconfig(
    problem_of, tmp_path, monkeypatch
):
    def fail(*_arguments):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", fail)
    problem = problem_of("https://pi.invalid:6443")
    assert problem["reason"] == "NameLookupFailed"
    assert "pi.invalid" in problem["problem"]
    assert problem["command"] == f"kubectl config view --minify --kubeconfig={tmp_path / 'config'}"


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
