"""Fails a test if its cluster logs a traceback or an endless warning, and keeps the logs of failed tests.

tests/conftest.py registers `CHECK` as a pytest plugin. It reads three kinds of logs:

- The logs of all local clusters and labs in pytest's temporary directories. These are found automatically.
- The files that a helper passes to `LogCheck.follow`, such as the console of a booted machine.
- The log of the test process itself, which is checked only for tracebacks.

Many tests inject a fault, and the number of warnings during a fault depends on the speed of the machine. A
frequent warning therefore counts as endless only if it still appears SETTLE_SECONDS after the test has ended.

A test that provokes a traceback, or that leaves a fault in place, names the entries that it expects:

    @pytest.mark.expected_logs("cannot reach etcd", "ValueError: injected")
"""

import glob
import logging
import re
import shutil
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path

import pytest

from edgekube.lib.repeated_errors import MAX_GAP_SECONDS
from tests.support.paths import REPO_ROOT

KEPT_LOGS = REPO_ROOT / "build/logs"
CLUSTER_FOLDERS = (REPO_ROOT / "tests/e2e", REPO_ROOT / "tests/system")
"""The folders whose tests start servers and agents as processes."""
SERVER_FOLDERS = (REPO_ROOT / "tests/contract/clients", REPO_ROOT / "tests/contract/kubernetes_api")
"""The folders whose tests run a server in the test process."""
LOG_FILES = ("*/logs/*.log", "*/logs/*/*.log", "*/*/logs/*.log", "*/*/logs/*/*.log")
"""The paths of the logs of clusters and labs, relative to pytest's base temporary directory."""
THIS_PROCESS = Path("/pytest.log")
"""The name under which the log of the test process is reported and saved."""

MIN_REPEATS = 10
MIN_SECONDS = 60.0
"""A warning is frequent if it appears MIN_REPEATS times over at least this time."""
FLOOD_REPEATS = 200
"""A warning that appears this often is frequent, however short the time."""
SETTLE_SECONDS = 30
"""The time that a frequent warning may continue after a test, while the cluster recovers from a fault."""
TRACEBACK = "Traceback (most recent call last)"

HEADER = re.compile(r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d{3}) ([DIWEC]) (.*)")
JOURNAL_LINE = re.compile(r"\bedgekube[\w-]*\[\d+\]: (.*)")
PROCESS_STARTED = re.compile(r"edgekube\.(server\.app\.control_plane|agent\.network\.dns\.server): serving ")
VARYING = re.compile(r'(?<=-)\w{5}(?=")|\b[0-9a-f]{14,}\b|(?<![\w.-])\d+(\.\d+)?(?![\w.-])')
"""The parts of a message that differ between retries: generated names, counters, durations and ports."""


@dataclass(frozen=True, kw_only=True)
class Entry:
    """One log message, with the lines that follow it. `seconds` is its timestamp, or 0 if it has none."""

    text: str
    seconds: float = 0.0
    is_warning: bool = False


@dataclass(kw_only=True)
class Series:
    """The repetitions of one warning. Times are timestamps of the log."""

    text: str
    first: float
    last: float
    longest_gap: float = 0.0
    count: int = 0
    observed_count: int = 0
    """The count when the check last waited for this warning. It waits again once the count has doubled."""
    is_reported: bool = False

    @property
    def overdue_seconds(self) -> float:
        """The pause after which the warning has stopped, even if the delay doubles with each retry."""
        return 2 * self.longest_gap + 5

    def may_be_endless(self, now: float) -> bool:
        """Return whether the warning is frequent, has not stopped, and needs to be observed."""
        is_lasting = self.count >= MIN_REPEATS and self.last - self.first >= MIN_SECONDS
        return (
            (is_lasting or self.count >= FLOOD_REPEATS)
            and now - self.last <= self.overdue_seconds
            and self.count >= 2 * self.observed_count
            and not self.is_reported
        )


@dataclass
class Log:
    """The state of one log."""

    lines: list[str] = field(default_factory=list)
    """The lines that the file had when it was last read."""
    file_version: tuple[int, ...] = ()
    history: list[str] = field(default_factory=list)
    """All lines so far, including those that were deleted from the file or lost in a power cut."""
    is_recent: bool = False
    """Whether the log has grown during the tests of the current module."""
    now: float = 0.0
    """The timestamp of the latest entry."""
    expected: set[str] = field(default_factory=set)
    """The patterns of all tests that have used this log, because a provoked entry can appear late."""
    series: dict[str, Series] = field(default_factory=dict)
    findings: list[str] = field(default_factory=list)

    def read(self, file: Path) -> None:
        """Check the new lines of a file, which may have grown, or may have been truncated or replaced."""
        status = file.stat()
        version = (status.st_ino, status.st_size, status.st_mtime_ns)
        if version == self.file_version:
            return
        # The last piece is an incomplete line.
        *lines, _ = file.read_text(errors="replace").split("\n")
        pairs = enumerate(zip(self.lines, lines, strict=False))
        new = lines[next((number for number, (old, line) in pairs if old != line), len(self.lines)) :]
        self.file_version = version
        self.lines = lines
        self.add(new, parse(journal_lines(new) if file.name.startswith("console") else new))

    def add(self, lines: Sequence[str], entries: Iterable[Entry]) -> None:
        """Keep new lines, and check the entries that they contain."""
        self.history += lines
        self.is_recent |= bool(lines)
        for entry in entries:
            self.now = entry.seconds or self.now
            if PROCESS_STARTED.match(entry.text):
                # A warning that appears once after each restart is not a loop.
                self.series.clear()
            if any(re.search(pattern, entry.text) for pattern in self.expected):
                continue
            if TRACEBACK in entry.text:
                self.findings.append(entry.text)
            elif entry.is_warning:
                self._count(entry)

    def _count(self, entry: Entry) -> None:
        key = VARYING.sub("*", entry.text.partition("\n")[0])
        series = self.series.get(key)
        if series is None or abs(entry.seconds - series.last) > MAX_GAP_SECONDS:
            series = self.series[key] = Series(text=entry.text, first=entry.seconds, last=entry.seconds)
        series.longest_gap = max(series.longest_gap, entry.seconds - series.last)
        series.last = entry.seconds
        series.count += 1


def journal_lines(console: Iterable[str]) -> list[str]:
    """Return the output of edgekube's services from a console to which journald forwards its messages."""
    return [match[1] for line in console if (match := JOURNAL_LINE.search(line))]


def parse(lines: Iterable[str]) -> Iterator[Entry]:
    """Split log lines into entries. A line without a timestamp belongs to the preceding entry."""
    groups: list[list[str]] = []
    for line in lines:
        if not groups or HEADER.match(line):
            groups.append([])
        groups[-1].append(line)
    for first, *rest in groups:
        if header := HEADER.match(first):
            seconds = datetime.fromisoformat(header[1]).timestamp()
            yield Entry(text="\n".join((header[3], *rest)), seconds=seconds, is_warning=header[2] in "WEC")
        else:
            yield Entry(text="\n".join((first, *rest)))


class LogCheck:
    """Reads the logs of clusters, and finds the entries that a healthy cluster does not write.

    Args:
        expected: Regular expressions. An entry is ignored if one of them matches a part of its text.
    """

    def __init__(self, expected: Sequence[str] = (), *, sleep: Callable[[float], None] = time.sleep) -> None:
        self._expected = expected
        self._sleep = sleep
        self._patterns: set[str] = set()
        self._logs: dict[Path, Log] = {}

    def follow(self, pattern: Path) -> None:
        """Read the files that match a glob pattern from now on. They need not exist yet."""
        self._patterns.add(str(pattern))

    def collect(self) -> None:
        """Read the new lines of all logs. Call this before a log is deleted or its disk is unmounted."""
        # Unlike Path.glob, this function skips the directories of a disk whose power was cut.
        names = [name for pattern in self._patterns for name in glob.glob(pattern)]
        # pytest also creates a symbolic link to each temporary directory.
        for file in {Path(name).resolve() for name in names}:
            log = self._logs.setdefault(file, Log())
            log.expected.update(self._expected)
            with suppress(OSError):
                log.read(file)

    def observe_frequent_warnings(self, max_seconds: float = 30) -> None:
        """Find out whether the frequent warnings are endless. Call this while the cluster still runs.

        This method returns at once if no warning is frequent. Otherwise, it lets the cluster settle, and then
        waits up to `max_seconds` for one of these warnings to appear again.
        """
        self.collect()
        frequent = [
            (log, series)
            for log in self._logs.values()
            for series in log.series.values()
            if series.may_be_endless(log.now)
        ]
        if not frequent:
            return
        self._sleep(SETTLE_SECONDS)
        self.collect()
        for _, series in frequent:
            series.observed_count = series.count
        for _ in range(int(min(max_seconds, max(series.overdue_seconds for _, series in frequent)))):
            self._sleep(1)
            self.collect()
            if endless := [(log, each) for log, each in frequent if each.count > each.observed_count]:
                for log, each in endless:
                    each.is_reported = True
                    log.findings.append(f"{each.count} times in {each.last - each.first:.0f} s: {each.text}")
                return

    def take_findings(self) -> list[str]:
        """Describe the tracebacks and endless warnings that were found since the last call."""
        findings = [f"{file}: {each}" for file, log in sorted(self._logs.items()) for each in log.findings]
        for log in self._logs.values():
            log.findings.clear()
        return list(dict.fromkeys(findings))

    def save(self, directory: Path) -> bool:
        """Replace `directory` with copies of the logs that have grown recently. Return False if none has."""
        shutil.rmtree(directory, ignore_errors=True)
        for file, log in self._logs.items():
            if log.is_recent:
                directory.mkdir(parents=True, exist_ok=True)
                name = "-".join(part for part in file.parts[1:][-4:] if part != "logs")
                (directory / name).write_text("".join(f"{line}\n" for line in log.history))
        return directory.exists()


def check_running_lab(directory: Path, destination: Path, *, expected: Sequence[str] = ()) -> bool:
    """Check the logs of a lab outside pytest, copy them to `destination`, and print the findings.

    Returns:
        True if the logs have no traceback and no endless warning.
    """
    check = LogCheck(expected)
    check.follow(directory / "logs/*/*.log")
    check.observe_frequent_warnings(MAX_GAP_SECONDS)
    check.save(destination)
    findings = check.take_findings()
    for finding in findings:
        print(f"FAILED: {finding}", flush=True)
    return not findings


class Recorder(logging.Handler):
    """Copies the warnings and errors of this process to a `Log`."""

    def __init__(self, log: Log) -> None:
        super().__init__(logging.WARNING)
        self.setFormatter(logging.Formatter("%(name)s: %(message)s"))
        self._log = log

    def emit(self, record: logging.LogRecord) -> None:
        text = self.format(record)
        self._log.add([text], [Entry(text=text)])


class LogCheckPlugin(LogCheck):
    """A pytest plugin that checks the logs after each test, and again after its fixtures have stopped."""

    def __init__(self) -> None:
        super().__init__()
        self._recorder: Recorder | None = None
        self._module: Path | None = None

    def follow_this_process(self) -> None:
        """Also check what edgekube logs in the test process, until the current test ends."""
        if self._recorder is None:
            log = self._logs[THIS_PROCESS] = Log(expected=set(self._expected))
            self._recorder = Recorder(log)
            logging.getLogger("edgekube").addHandler(self._recorder)

    def follow_clusters(self, base: Path) -> None:
        """Follow the logs of every cluster that a test starts below pytest's base temporary directory."""
        for pattern in LOG_FILES:
            self.follow(base / pattern)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        if item.path != self._module:
            self._module = item.path
            for log in self._logs.values():
                log.is_recent = False
        self._expected = [pattern for mark in item.iter_markers("expected_logs") for pattern in mark.args]
        if _is_in(item, (*CLUSTER_FOLDERS, *SERVER_FOLDERS)):
            self.follow_this_process()
        try:
            return (yield)
        finally:
            logging.getLogger("edgekube").removeHandler(self._recorder)
            self._recorder = None
            self._logs.pop(THIS_PROCESS, None)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item: pytest.Item) -> Generator[None, None, None]:
        yield
        if _is_in(item, CLUSTER_FOLDERS):
            self.observe_frequent_warnings()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item, call: pytest.CallInfo[None]
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if self._recorder is None or (call.when == "setup" and not report.failed):
            return report
        if _is_in(item, CLUSTER_FOLDERS):
            self.collect()
        if findings := self.take_findings():
            text = "\n\n".join(("The cluster's log has a traceback or an endless warning.", *findings[:10]))
            if report.failed:
                report.sections.append(("log check", text))
            else:
                report.outcome = "failed"
                report.longrepr = text
        if report.failed:
            directory = KEPT_LOGS / re.sub(r"[^\w.]+", "-", f"{item.path.stem}.{item.name}")[:200]
            # The virtual machines of some suites cannot write to the repository.
            with suppress(OSError):
                if self.save(directory):
                    report.sections.append(("kept logs", str(directory)))
        return report


def _is_in(item: pytest.Item, folders: Iterable[Path]) -> bool:
    return any(str(item.path).startswith(f"{folder}/") for folder in folders)


CHECK = LogCheckPlugin()
