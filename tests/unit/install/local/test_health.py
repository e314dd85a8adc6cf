"""Tests how the problems of a server or an agent reach the commands on the same machine."""

import asyncio
import errno
import socket
import sqlite3
import tempfile
import time
from contextlib import closing, suppress
from pathlib import Path

import pytest

from edgekube.apiserver.store.sqlite.integrity import translating_errors
from edgekube.host.service.health_socket import HealthFiles, HealthPublisher, find_companion_problems
from edgekube.install.local import health
from edgekube.lib.problems import HealthCheck, Problem, ProblemError, Problems

DAMAGED = Problem(reason="StoreDamaged", message="The store is empty", values={"log_command": "show-log"})


@pytest.fixture
def service(tmp_path):
    # The path of a Unix socket must be short.
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        yield health.LocalService(HealthFiles("server", tmp_path, Path(folder)), "show-log")


def reported(service, *, online=False):
    return health.problems_of(health.check([service], online=online))


def exit_with(service, error, *, after_start=False):
    problems = Problems()
    if after_start:
        problems.mark_started("pi")
    with pytest.raises(type(error)), HealthPublisher(service.files, problems).publishing():
        raise error


def start_and_query(service, problems, *checks, online=False):
    found = []

    async def main():
        problems.mark_started("pi", *checks)
        found.extend(await asyncio.to_thread(reported, service, online=online))

    publisher = HealthPublisher(service.files, problems)
    with publisher.publishing():
        asyncio.run(publisher.monitor(main()))
    return found


def test_refusal_is_shown_during_the_crash_loop_until_the_process_has_started(service):
    exit_with(service, ExceptionGroup("", [KeyError(), ExceptionGroup("", [ProblemError(DAMAGED)])]))
    assert reported(service) == [DAMAGED]
    with suppress(KeyboardInterrupt), HealthPublisher(service.files, Problems()).publishing():
        assert reported(service) == [DAMAGED]
        raise KeyboardInterrupt
    assert start_and_query(service, Problems()) == []


def test_unexpected_error_is_shown_with_the_command_that_prints_the_log(service):
    exit_with(service, KeyError("name"))
    (problem,) = reported(service)
    assert (problem.message, problem.command) == (
        "The server exited with an error: KeyError: 'name'",
        "show-log",
    )


def fail_in_file():
    raise OSError(errno.ENOSPC, "No space left on device")


def fail_in_store():
    with translating_errors(Path("state.db")), closing(sqlite3.connect(":memory:")) as connection:
        connection.executescript("PRAGMA max_page_count = 1; CREATE TABLE kv (key)")


@pytest.mark.parametrize("fail", [fail_in_file, fail_in_store])
def test_full_disk_is_named_as_the_cause_of_an_exit(service, fail):
    with (
        pytest.raises(ProblemError, match="delete files") as caught,
        HealthPublisher(service.files, Problems()).publishing(),
    ):
        fail()
    assert str(service.files.data_dir) in str(caught.value)
    assert [each.reason for each in reported(service)] == ["DiskNotWritable"]


def test_start_fails_at_the_first_refusal_but_not_because_of_an_earlier_one(service):
    began = time.monotonic()
    exit_with(service, ProblemError(DAMAGED))
    assert health.start_failure([service], since=began) == DAMAGED
    assert health.start_failure([service], since=time.monotonic()) is None


def test_start_fails_at_the_third_unexpected_error(service):
    failures = []
    for _ in range(3):
        exit_with(service, KeyError())
        failures.append(health.start_failure([service], since=0) is not None)
    assert failures == [False, False, True]


def test_single_crash_becomes_a_repair(service):
    exit_with(service, KeyError(), after_start=True)
    problems = Problems()
    assert start_and_query(service, problems) == []
    assert [each.reason for each in problems.take_repairs()] == ["Restarted"]


def test_problem_is_shown_before_the_event_loop_starts(service):
    problems = Problems()
    with HealthPublisher(service.files, problems).publishing():
        assert [each.reason for each in reported(service)] == ["NotStarted"]
        problems.report(DAMAGED)
        assert reported(service) == [DAMAGED]


def test_failed_check_is_shown_with_its_cause_and_before_symptoms(service):
    async def fail():
        raise OSError("no response")

    problems = Problems()
    problems.report(Problem(reason="RepeatedError", message=""))
    failing = HealthCheck(run=fail, problem=DAMAGED)
    passing = HealthCheck(run=lambda: asyncio.sleep(0, ""), problem=Problem(reason="B", message=""))
    first, second = start_and_query(service, problems, passing, failing)
    assert (first.message, second.reason) == ("The store is empty: no response", "RepeatedError")


def test_offline_process_has_a_problem_only_if_the_command_requires_the_server(service):
    offline = HealthCheck(run=lambda: asyncio.sleep(0, "no route"), problem=DAMAGED, needs_server=True)
    assert start_and_query(service, Problems(), offline) == []
    assert start_and_query(service, Problems(), offline, online=True) == [DAMAGED.because("no route")]


def test_second_process_with_the_same_data_directory_does_not_replace_the_first(service):
    problems = Problems()
    problems.report(DAMAGED)
    with HealthPublisher(service.files, problems).publishing():
        exit_with(service, OSError("the store is in use"))
        assert reported(service) == [DAMAGED]


def test_hanging_process_is_distinguished_from_a_stopped_one(service):
    assert service.files.query(run_checks=True) is None
    with (
        socket.create_server(str(service.files.socket_file), family=socket.AF_UNIX),
        pytest.raises(TimeoutError),
    ):
        service.files.query(run_checks=True, timeout_seconds=0.05)


def test_process_that_keeps_being_killed_is_reported(service):
    records = []

    async def save_record():
        records.append(service.files.kill_file.read_bytes())
        return ""

    for expected in ([], [], [], ["CrashLoop"]):
        found = start_and_query(service, Problems(), HealthCheck(run=save_record, problem=DAMAGED))
        assert [each.reason for each in found] == expected
        assert not list(find_companion_problems(service.files))
        service.files.kill_file.write_bytes(records[-1])
        (problem,) = find_companion_problems(service.files)
        assert "was killed" in problem.message


def test_new_version_does_not_inherit_the_crash_loop_of_the_old_one(service, monkeypatch):
    monkeypatch.setattr("edgekube.host.service.health_socket.package_version", lambda: "1")
    for version, expected in (("1", ["CrashLoop"]), ("2", [])):
        for _ in range(3):
            exit_with(service, KeyError(), after_start=True)
        monkeypatch.setattr("edgekube.host.service.health_socket.package_version", version.strip)
        assert [each.reason for each in start_and_query(service, Problems())] == expected
