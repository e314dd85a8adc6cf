"""A pytest plugin that runs the tests once, and then again in a forked process for each mutant."""

import contextlib
import gc
import mmap
import os
import resource
import signal
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from tools.mutation.mutants import Switches

MEMORY_LIMIT_BYTES = 3 << 30


@dataclass(frozen=True, eq=False)
class Test:
    """A test that passed without a mutant, and what it did."""

    item: pytest.Item
    seconds: float
    cpu_seconds: float
    raised: frozenset[int]


class Runner:
    """Run the tests, and then call `judge` with this object while the session's fixtures still exist."""

    def __init__(self, switches: Switches, judge: Callable[["Runner"], None]) -> None:
        self._switches = switches
        self._judge = judge
        self._killers: dict[tuple[Path, str], set[Test]] = defaultdict(set)
        self._tests: dict[int, list[Test]] = defaultdict(list)
        self._passes_in_fork: dict[Test, bool] = {}
        self._forked = False

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        for item in session.items:
            self._observe(item)
            if session.testsfailed:
                raise session.Failed("the tests must pass without a mutant")
        gc.collect()
        gc.freeze()
        self._judge(self)
        return True

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo) -> None:
        if self._forked and call.excinfo:
            os._exit(1)

    def is_reached(self, number: int) -> bool:
        return bool(self._tests[number])

    def kills(self, number: int, budget_seconds: float) -> bool:
        """Return whether a test fails with this mutant. No further test starts after `budget_seconds`."""
        mutant = self._switches.mutants[number]
        own_file = f"test_{mutant.path.stem}"
        killers = self._killers[mutant.path, mutant.function]

        def priority(test: Test) -> tuple[bool, float]:
            # The module's own tests are more likely to fail, so they run before slightly faster ones.
            # The same applies to the tests that have killed another mutant of this function.
            weight = 1 if test in killers else 3 if test.item.path.name.startswith(own_file) else 12
            return number not in test.raised, weight * test.cpu_seconds

        tests = []
        for test in sorted(self._tests[number], key=priority):
            if budget_seconds > 0 and self._passes_in_fork.get(test, True):
                tests.append(test)
                budget_seconds -= test.seconds
        while tests and (failed := self._first_failure(tests, number)):
            # A test may also fail because it cannot be repeated, or because a fork has lost its threads.
            if failed not in self._passes_in_fork:
                self._passes_in_fork[failed] = not self._first_failure([failed], None)
            if not self._passes_in_fork[failed]:
                print(f"Ignoring {failed.item.nodeid}, which fails in a forked process without a mutant.")
            # On a busy machine, any test may exceed its time limit once.
            elif self._first_failure([failed], number):
                killers.add(failed)
                return True
            tests = tests[tests.index(failed) + 1 :]
        return False

    def _observe(self, item: pytest.Item) -> None:
        self._switches.reached.clear()
        self._switches.raised.clear()
        started = time.monotonic()
        cpu_started = time.process_time()
        run_test(item)
        cpu_seconds = time.process_time() - cpu_started
        test = Test(item, time.monotonic() - started, cpu_seconds, frozenset(self._switches.raised))
        for number in self._switches.reached.copy():
            self._tests[number].append(test)

    def _first_failure(self, tests: list[Test], number: int | None) -> Test | None:
        with mmap.mmap(-1, 4) as position, tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            pid = os.fork()
            if pid == 0:
                try:
                    self._enter_fork(folder, number)
                    for index, test in enumerate(tests):
                        position[:] = index.to_bytes(4)
                        run_with_time_limits(test)
                    os._exit(0)
                finally:
                    os._exit(1)
            try:
                _, status = os.waitpid(pid, 0)
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(pid, signal.SIGKILL)
            return tests[int.from_bytes(position[:])] if status else None

    def _enter_fork(self, folder: str, number: int | None) -> None:
        os.setsid()
        os.chdir(folder)
        resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_LIMIT_BYTES, MEMORY_LIMIT_BYTES))
        self._forked = True
        self._switches.active = number

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self) -> tuple[str, str, str] | None:
        """Print no progress for the tests of a mutant."""
        return ("", "", "") if self._forked else None


def run_test(item: pytest.Item) -> None:
    # pytest keeps the fixtures that `nextitem` shares with this test, which are those of the session.
    item.ihook.pytest_runtest_protocol(item=item, nextitem=item.session)


def run_with_time_limits(test: Test) -> None:
    """Run a test, and end the process if the mutant makes it loop or wait forever."""
    signal.setitimer(signal.ITIMER_PROF, 0.5 + 3 * test.cpu_seconds)
    timer = threading.Timer(1.5 + 3 * test.seconds, os._exit, [1])
    timer.start()
    run_test(test.item)
    timer.cancel()
