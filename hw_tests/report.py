"""Write the hardware test report, which is one Markdown file with a section for each board.

The file is replaced before and after each test, so it stays useful if the board or pytest crashes. Addresses,
user names and the commands that switch the power are removed, so that the report can be posted publicly.
"""

import os
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

import pytest

RESULTS = {"passed": "ok", "failed": "**FAILED**", "skipped": "skipped"}
ADDRESS = re.compile(r"([\w.-]+@)?(\b\d{1,3}(\.\d{1,3}){3}\b|\b[0-9a-f]{4}(:[0-9a-f]{0,4}){2,7})")
MAX_DETAILS = 4000


@dataclass
class BoardResults:
    rows: list[str] = field(default_factory=list)
    details: dict[str, str] = field(default_factory=dict)
    """The tracebacks of failed tests and the support bundle, by title."""


class Report:
    """A pytest plugin that adds one table row for each test.

    A row contains the first line of the test's docstring, the outcome, and the measurements that the test
    passed to `note`.

    Args:
        file: The report's path, or None to print only the tables.
        heading: A description of the run.
        private: The texts that must not appear in the report.
    """

    def __init__(self, file: Path | None, *, heading: str, private: Iterable[str]) -> None:
        self.file = file
        self.boards: dict[str, BoardResults] = {}
        self._heading = heading
        self._private = sorted(filter(None, private), key=len, reverse=True)
        self._state = "The run ended before its first test."
        self._errors: dict[str, str] = {}

    def results_of(self, board: str) -> BoardResults:
        return self.boards.setdefault(board, BoardResults())

    def pytest_sessionstart(self):
        self._write()

    def pytest_collectreport(self, report):
        if report.failed:
            self._errors[f"Cannot load {report.nodeid}"] = report.longreprtext[-MAX_DETAILS:]

    def pytest_internalerror(self, excrepr):
        self._errors["pytest has crashed"] = str(excrepr)[-MAX_DETAILS:]

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item):
        self._state = f"**The run did not finish.** The last test that started was: {title_of(item)}."
        self._write()

    @pytest.hookimpl(hookwrapper=True)
    def pytest_runtest_makereport(self, item, call):
        result = (yield).get_result()
        board = item.callspec.params.get("board") if hasattr(item, "callspec") else None
        if not isinstance(board, str) or (result.passed and call.when != "call"):
            return
        title = title_of(item) + (" (cleanup)" if call.when == "teardown" else "")
        notes = [text for _, text in item.user_properties]
        if call.excinfo:
            notes.append(self._public(str(call.excinfo.value)).partition("\n")[0][:300])
        text = " ".join("; ".join(notes).split()).replace("|", "\\|")
        results = self.results_of(board)
        results.rows.append(f"| {title} | {RESULTS[result.outcome]} | {text} |")
        # A failed fixture, such as the connection, fails many tests in the same way.
        if (
            result.failed
            and (details := self._public(result.longreprtext)[-MAX_DETAILS:]) not in results.details.values()
        ):
            results.details[title] = details
        self._write()

    @pytest.hookimpl(hookwrapper=True)
    def pytest_sessionfinish(self, exitstatus):
        yield  # After an interruption, the fixtures are torn down here.
        if exitstatus in {pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED}:
            self._state = "The run finished."
        self._write()

    def pytest_terminal_summary(self, terminalreporter):
        terminalreporter.section("edgekube hardware report")
        terminalreporter.line(self._text(has_details=False))
        if not self.boards:
            terminalreporter.line("To test a board, run: make hw-test BOARD=pi@192.168.1.21")
        if self.file:
            terminalreporter.line(f"Attach this file to your issue: {self.file}")

    def _text(self, *, has_details: bool) -> str:
        lines = [f"{self._heading} {self._state}", "", *(code_blocks(self._errors) if has_details else ())]
        for number, board in enumerate(self.boards.values(), 1):
            lines += [
                f"### Board {number}",
                "",
                "| test | result | measured |",
                "|---|---|---|",
                *board.rows,
                "",
            ]
            lines += code_blocks(board.details) if has_details else ()
        return self._public("\n".join(lines))

    def _public(self, text: str) -> str:
        for each in self._private:
            # A short host name, such as "pi", must not match inside other words.
            text = re.sub(rf"\b{each}\b" if each.isalnum() else re.escape(each), "(private)", text)
        return ADDRESS.sub("(address)", text)

    def _write(self) -> None:
        """Replace the file durably, because these tests may run on a board that is about to hang."""
        if self.file is None:
            return
        self.file.parent.mkdir(parents=True, exist_ok=True)
        partial_file = self.file.with_name(f"{self.file.name}.part")
        with partial_file.open("w", encoding="utf-8") as output:
            output.write(self._text(has_details=True))
            output.flush()
            os.fsync(output.fileno())
        partial_file.replace(self.file)


def title_of(item) -> str:
    return item.function.__doc__.splitlines()[0].rstrip(".").format(**item.callspec.params)


def code_blocks(texts: dict[str, str]) -> list[str]:
    return [f"#### {title}\n\n````text\n{text}\n````\n" for title, text in texts.items()]
