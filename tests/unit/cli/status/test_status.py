"""Tests `edgekube status` with unreachable servers and on systems other than Linux."""

import json
import socket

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
    assert f"TCP port {port}" in problem["remedy"]


def test_status_command_names_the_host_whose_dns_lookup_failed_and_suggests_viewing_the_kubeconfig(
    problem_of, tmp_path, monkeypatch
):
    def fail(*_arguments):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", fail)
    problem = problem_of("https://pi.invalid:6443")
    assert problem["reason"] == "NameLookupFailed"
    assert "pi.invalid" in problem["message"]
    assert problem["command"] == f"kubectl config view --minify --kubeconfig={tmp_path / 'config'}"
