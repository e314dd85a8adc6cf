"""Tests the check that fails a test if its cluster logs a traceback or an endless warning."""

import logging
from datetime import datetime, timedelta

import pytest

from tests.support import cluster_logs
from tests.support.cluster_logs import LogCheck, LogCheckPlugin

TRACEBACK = 'Traceback (most recent call last):\n  File "a.py", line 1\nTypeError: no dataclass\n'


def line(seconds, message, level="W"):
    moment = datetime.fromisoformat("2026-01-01") + timedelta(seconds=seconds)
    return f"{moment:%Y-%m-%d %H:%M:%S},000 {level} {message}\n"


@pytest.fixture
def findings(tmp_path):
    """Provide a function that writes a log file and returns the new findings."""
    check = LogCheck(["ValueError: injected"])
    check.follow(tmp_path / "*.log")

    def write(text, name="server.log"):
        (tmp_path / name).write_text(text)
        check.collect()
        return check.take_findings()

    return write


def findings_after_test(folder, lines):
    """Return the findings of a test that ends at second 300, and the time for which the check has waited.

    Args:
        lines: The lines of the log, by the second at which each is written.
    """
    now = 300

    def sleep(seconds):
        nonlocal now
        now += seconds
        (folder / "server.log").write_text("".join(text for time, text in lines.items() if time <= now))

    sleep(0)
    check = LogCheck(["provoked"], sleep=sleep)
    check.follow(folder / "*.log")
    check.observe_frequent_warnings()
    return check.take_findings(), now - 300


def test_traceback_is_reported_once_even_if_the_log_is_truncated_or_replaced(findings):
    first = line(0, "gc: failed", "E") + TRACEBACK
    (found,) = findings(first + line(1, "lost in a power cut"))
    assert "gc: failed" in found
    assert "TypeError: no dataclass" in found
    assert findings(first) == findings(first + line(2, "fine")) == []
    assert len(findings(TRACEBACK)) == 1


@pytest.mark.parametrize(("error", "count"), [("ValueError: injected", 0), ("ValueError: other", 1)])
def test_only_the_expected_traceback_is_ignored(findings, error, count):
    assert len(findings(line(0, "gc: failed", "E") + TRACEBACK + f"{error}\n")) == count


@pytest.mark.parametrize(
    ("times", "message", "level", "count"),
    [
        (range(0, 900, 10), "widgets: not found", "W", 1),
        (range(0, 900, 10), 'pods "web-x{n:04}" is forbidden, attempt {n}', "E", 1),
        ([290 + n / 30 for n in range(2000)], "a flood", "W", 1),
        (range(0, 900, 10), "widgets: not found", "I", 0),
        (range(0, 900, 10), "a provoked warning", "W", 0),
        (range(0, 900, 10), "pod default/web-{n} was evicted", "W", 0),
        (range(300), "a long fault that ends with the test", "W", 0),
        (range(325), "a slow recovery after the test", "W", 0),
        (range(270, 900), "a fault that has just begun", "W", 0),
    ],
)
def test_warning_is_reported_only_if_it_is_frequent_and_outlasts_the_test(
    tmp_path, times, message, level, count
):
    lines = {time: line(time, message.format(n=n), level) for n, time in enumerate(times)}
    assert len(findings_after_test(tmp_path, lines)[0]) == count


@pytest.mark.parametrize(
    "later",
    [(290, "edgekube.hub: a later message"), (101, "edgekube.server.app.control_plane: serving 10.0.0.1")],
)
def test_check_does_not_wait_for_a_warning_that_has_stopped_or_whose_process_has_restarted(tmp_path, later):
    lines = {time: line(time, "an outage") for time in range(100)}
    assert findings_after_test(tmp_path, lines)[1] > 0
    assert findings_after_test(tmp_path, {**lines, later[0]: line(*later, "I")}) == ([], 0)


@pytest.mark.parametrize(("service", "count"), [("edgekube-agent", 1), ("cloud-init", 0)])
@pytest.mark.parametrize("prefix", ["", "[   12.500000] ", "node1 login: "])
def test_console_is_checked_only_for_the_services_of_edgekube(findings, prefix, service, count):
    text = "".join(f"{prefix}{service}[35]: {each}\r\n" for each in TRACEBACK.splitlines())
    assert len(findings(text, name="console.log")) == count


TESTS = f"""
import logging, pytest

def crash(folder):
    (folder / "logs/node1").mkdir(parents=True)
    (folder / "logs/node1/agent.log").write_text({TRACEBACK!r})

@pytest.fixture
def crash_at_exit(tmp_path):
    yield
    crash(tmp_path)

def test_crash(tmp_path):
    crash(tmp_path)

def test_healthy():
    pass

@pytest.mark.expected_logs("TypeError")
def test_expected(tmp_path):
    crash(tmp_path)

def test_late(crash_at_exit):
    pass

def test_in_process():
    logging.getLogger("edgekube.hub").error("failed", exc_info=pytest.raises(KeyError, {{}}.pop, 1).value)
"""


def test_plugin_fails_the_tests_with_a_traceback_and_keeps_their_logs(tmp_path, monkeypatch):
    monkeypatch.setattr(cluster_logs, "CLUSTER_FOLDERS", (tmp_path,))
    monkeypatch.setattr(cluster_logs, "KEPT_LOGS", tmp_path / "kept")
    monkeypatch.setattr(logging.getLogger("edgekube"), "propagate", False)
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = expected_logs\n")
    (tmp_path / "test_inner.py").write_text(TESTS)
    options = ["--disable-plugin-autoload", "--import-mode=importlib", f"--basetemp={tmp_path}/base"]
    plugin = LogCheckPlugin()
    plugin.follow_clusters(tmp_path / "base")
    status = pytest.main([*options, "-pno:faulthandler", str(tmp_path)], plugins=[plugin])
    assert status == pytest.ExitCode.TESTS_FAILED
    kept = {path.name.partition(".")[2]: path for path in (tmp_path / "kept").iterdir()}
    assert kept.keys() == {"test_crash", "test_late", "test_in_process"}
    assert [file.read_text() for file in kept["test_crash"].iterdir()] == [TRACEBACK]
