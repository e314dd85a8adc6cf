"""Tests that the chaos suite detects a program that runs twice."""

import subprocess
import sys

from tests.support.waiting import eventually
from tests.system.outages.chaos import programs
from tests.system.outages.chaos.checker import Evidence, read_ledger, violations


def test_chaos_test_checker_detects_a_container_that_runs_twice_concurrently(tmp_path):
    (tmp_path / "entries").touch()
    code = f"import runpy; runpy.run_path({programs.__file__!r})['claim_name'](); open(0).read()"
    options = {"env": {"LEDGER": str(tmp_path), "POD": "p", "NODE": "n"}, "stdin": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", code], **options):
        eventually(lambda: read_ledger(tmp_path), "the first one runs")
        subprocess.run([sys.executable, "-c", code], check=True, **options)
    assert violations(Evidence(ledger=read_ledger(tmp_path))) == {
        "no container ever ran twice at once": ["p on n"]
    }
