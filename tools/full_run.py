"""Run the long suites on one commit, and record each result in docs/development/test-results.md.

That page is the only state. A suite that it lists as passed on the current commit does not run again, so an
interrupted run can continue later, even in another clone. `make system-test SUITE=all` calls this program.

Usage: python -m tools.full_run SUITE...
"""

import os
import re
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

PAGE = "docs/development/test-results.md"
ALL_BUT_THE_PAGE = ("--", ".", f":!{PAGE}")
HEADER = "| Suite | Commit | Result | Minutes |\n|---|---|---|---|\n"
ROW = re.compile(r"^\| `(\S+)` \| (\w+) \| (passed|failed) \| (\d+) \|$", re.MULTILINE)
THOROUGH_OPTIONS = ("ROUNDS=50", "DEBIAN_UPGRADE=yes")
USERS_OF_THE_RELEASE = ("installation/release", "stories/home", "stories/shops")
OPTION = re.compile(r"^\| `([A-Z_]+)=", re.MULTILINE)
"""Matches a row of the table of options in docs/development/testing.md."""


class RunRefused(Exception):
    """The results would not describe a complete run of one commit."""


@dataclass(frozen=True, kw_only=True)
class Result:
    """The last run of one suite."""

    commit: str
    has_passed: bool
    minutes: int


def plan(suites: Sequence[str], results: Mapping[str, Result], *, commit: str) -> list[str]:
    """Return the suites that have not passed on a commit.

    Those that have failed on it come last, so that a lasting failure does not hold up the others.
    """
    current = {suite: result for suite, result in results.items() if result.commit == commit}
    failed = [suite for suite in suites if suite in current and not current[suite].has_passed]
    return [*(suite for suite in suites if suite not in current), *failed]


def run(top: Path, suites: Sequence[str]) -> list[str]:
    """Run the suites that have not passed on the commit of the clone `top`, and return those that fail.

    Raises:
        RunRefused: An option of the suites is set, or the clone differs from the commit.
    """
    for option in OPTION.findall((top / "docs/development/testing.md").read_text()):
        if os.environ.get(option):
            raise RunRefused(f"A full run takes no options. Remove {option}, or run a single suite.")
    commit = _tested_commit(top)
    results = _read(top / PAGE)
    for suite in plan(suites, results, commit=commit):
        print(f"Running the suite {suite} on commit {commit}", flush=True)
        # The suite would otherwise verify a release that was built from another commit.
        targets = ("release", "system-test") if suite in USERS_OF_THE_RELEASE else ("system-test",)
        started_at = time.monotonic()
        code = subprocess.call(["make", "--jobs=1", *targets, f"SUITE={suite}", *THOROUGH_OPTIONS], cwd=top)
        minutes = round((time.monotonic() - started_at) / 60)
        if _tested_commit(top) != commit:
            raise RunRefused(f"The commit has changed while {suite} was running. Start the run again.")
        results[suite] = Result(commit=commit, has_passed=code == 0, minutes=minutes)
        _write(top / PAGE, results)
    return plan(suites, results, commit=commit)


def _tested_commit(top: Path) -> str:
    """Return the last commit that has changed more than the results."""
    if changes := _git(top, "status", "--short", *ALL_BUT_THE_PAGE):
        raise RunRefused(f"A full run tests one commit. Commit or remove these changes:\n{changes}")
    return _git(top, "log", "-1", "--format=%H", *ALL_BUT_THE_PAGE)[:9]


def _git(top: Path, *arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=top, text=True).rstrip()


def _read(page: Path) -> dict[str, Result]:
    return {
        suite: Result(commit=commit, has_passed=outcome == "passed", minutes=int(minutes))
        for suite, commit, outcome, minutes in ROW.findall(page.read_text())
    }


def _write(page: Path, results: Mapping[str, Result]) -> None:
    introduction = page.read_text().partition(HEADER)[0]
    rows = (
        f"| `{suite}` | {each.commit} | {'passed' if each.has_passed else 'failed'} | {each.minutes} |\n"
        for suite, each in sorted(results.items())
    )
    page.write_text(introduction + HEADER + "".join(rows))


if __name__ == "__main__":
    try:
        failures = run(Path(__file__).parents[1], sys.argv[1:])
    except RunRefused as error:
        sys.exit(str(error))
    if failures:
        sys.exit(f"These suites failed: {' '.join(failures)}")
