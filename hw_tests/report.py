"""Write the hardware test report, with one Markdown table for each board.

IP addresses and user names are removed, so that the report can be posted publicly.
"""

import re
from pathlib import Path

import pytest

RESULTS = {"passed": "ok", "failed": "**FAILED**", "skipped": "skipped"}
ADDRESS = re.compile(r"(\S+@)?(\b\d{1,3}(\.\d{1,3}){3}\b|\b[0-9a-f]{4}(:[0-9a-f]{0,4}){2,7})")


class Report:
    """A pytest plugin that adds one table row for each test.

    A row contains the first line of the test's docstring, the outcome, and the measurements that the test
    passed to `note`.
    """

    def __init__(self, file: Path | None) -> None:
        self.file = file
        self.rows: dict[str, list[str]] = {}

    @pytest.hookimpl(hookwrapper=True)
    def pytest_runtest_makereport(self, item, call):
        result = (yield).get_result()
        board = item.callspec.params.get("board") if hasattr(item, "callspec") else None
        if not isinstance(board, str) or (result.passed and call.when != "call"):
            return
        title = item.function.__doc__.splitlines()[0].rstrip(".").format(**item.callspec.params)
        notes = [text for _, text in item.user_properties]
        if call.excinfo:
            notes.append(str(call.excinfo.value).partition("\n")[0][:300])
        text = ADDRESS.sub("(address)", " ".join("; ".join(notes).split())).replace("|", "\\|")
        self.rows.setdefault(board, []).append(f"| {title} | {RESULTS[result.outcome]} | {text} |")

    def pytest_terminal_summary(self, terminalreporter):
        lines = []
        for number, rows in enumerate(self.rows.values(), 1):
            lines += [f"### Board {number}", "", "| test | result | measured |", "|---|---|---|", *rows, ""]
        terminalreporter.section("edgekube hardware report")
        terminalreporter.line(
            "\n".join(lines) or "specify a board to test: pytest hw_tests --board pi@192.168.1.21"
        )
        if self.file and lines:
            self.file.parent.mkdir(parents=True, exist_ok=True)
            self.file.write_text("\n".join(lines), encoding="utf-8")
