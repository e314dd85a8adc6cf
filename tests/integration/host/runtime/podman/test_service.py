"""Tests the supervision of a program that stands in for the Podman service."""

import os
import sys

import pytest

from edgekube.host.runtime.podman import service as service_module
from edgekube.host.runtime.podman.private_files.oci_runtime import oci_runtime_path
from edgekube.host.runtime.podman.service import PodmanService, ServicePaths
from edgekube.lib.aio import race
from edgekube.lib.problems import Problems
from edgekube.lib.process import restarts
from tests.support.waiting import until

FAKE_PODMAN = f"""\
#!{sys.executable} -S
import os, socket, sys
if os.path.exists(sys.argv[0] + ".broken"):
    sys.exit("Error: a library is damaged")
connection, _ = socket.socket(fileno=3).accept()
connection.recv(4096)
connection.sendall(b"HTTP/1.1 204 No Content\\r\\n\\r\\n")
"""
"""A program that responds to one request, and then exits like an idle service."""
SLOW_PODMAN = f"""\
#!{sys.executable} -S
import socket, sys, time
if "--time=1" in sys.argv:
    time.sleep(2)
    sys.exit()
listener = socket.socket(fileno=3)
for _ in range(10):
    with listener.accept()[0] as connection:
        connection.recv(4096)
        connection.sendall(b"HTTP/1.1 204 No Content\\r\\n\\r\\n")
"""
"""A program whose idle timer of one second expires before it accepts a request."""


@pytest.mark.parametrize(("damaged", "checks"), [("podman", 10**6), ("podman.broken", 5)])
async def test_podman_that_breaks_while_its_service_is_stopped_is_reported_without_a_request(
    tmp_path, monkeypatch, damaged, checks
):
    (tmp_path / "podman").write_text(FAKE_PODMAN)
    (tmp_path / "podman").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(service_module, "MAX_IDLE_CHECKS", checks, raising=False)
    monkeypatch.setattr(restarts, "MAX_SILENT_FAILURES", 0)
    problems = Problems()
    paths = ServicePaths(tmp_path / "data", tmp_path / "run")
    service = PodmanService(paths, check_interval=0.02, idle_seconds=0, problems=problems)

    async def break_podman():
        await until(service.is_idle, "the service exits")
        assert not problems.current
        (tmp_path / damaged).write_text("exit 126")
        await until(lambda: problems.current, "the problem is reported")
        assert [problem.reason for problem in problems.current] == ["PodmanNotStarting"]

    await race(service.run(), break_podman())


async def test_podman_that_starts_more_slowly_than_its_idle_timer_gets_more_time(tmp_path, monkeypatch):
    (tmp_path / "podman").write_text(SLOW_PODMAN)
    (tmp_path / "podman").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    service = PodmanService(ServicePaths(tmp_path / "data", tmp_path / "run"), idle_seconds=1)
    await race(service.run(), service.ready(timeout_seconds=20))


async def reported(problems):
    await problems.changed.until(lambda: bool(problems.current))
    return problems.current


async def test_podman_that_does_not_start_is_reported_with_its_own_error(tmp_path):
    problems = Problems()
    fail = ("sh", "-c", "echo 'time=now level=warning'; echo 'Error: no such driver' >&2; exit 125", "sh")
    service = PodmanService(ServicePaths(tmp_path / "data", tmp_path / "run"), enter=fail, problems=problems)
    [problem] = await race(service.run(), reported(problems))
    assert problem.reason == "PodmanNotStarting"
    assert problem.message.endswith(": Error: no such driver")


async def test_podman_that_exits_at_once_with_code_zero_counts_as_failed(tmp_path):
    problems = Problems()
    service = PodmanService(
        ServicePaths(tmp_path / "data", tmp_path / "run"), enter=["true"], problems=problems
    )
    [problem] = await race(service.run(), reported(problems))
    assert problem.message.endswith(": it exited with code 0")


async def test_deleted_socket_and_wrapper_script_return(tmp_path, monkeypatch):
    (tmp_path / "podman").write_text(FAKE_PODMAN)
    (tmp_path / "podman").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    paths = ServicePaths(tmp_path / "data", tmp_path / "run")
    service = PodmanService(paths, check_interval=0.2, idle_seconds=0)

    async def delete_files():
        for file in (oci_runtime_path(paths.data), paths.socket):
            await until(service.is_idle, "the service exits")
            file.unlink()
            await service.ready(timeout_seconds=20)
            assert file.exists()

    await race(service.run(), delete_files())
