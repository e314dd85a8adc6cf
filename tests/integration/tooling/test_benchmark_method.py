"""Tests how the benchmarks alternate between two commits."""

import os
import subprocess
import sys

from tests.benchmarks import method

BENCHMARK = """
import sys
from pathlib import Path
from tests.benchmarks import method

folder = Path(sys.argv[1])
method.RESULTS = folder
method.REPO_ROOT = folder / "clone"

def measure(column):
    with (folder / "order").open("a") as order:
        order.write(column)
    import edgekube
    return {"version": getattr(edgekube, "NUMBER", 0)}

method.compare({"a": lambda: measure("a")}, previous=lambda: measure("p"), runs=2)
"""


def test_runs_alternate_and_only_the_previous_column_imports_the_earlier_commit(tmp_path):
    clone = tmp_path / "clone"
    for package in ("edgekube", "firmware_config"):
        (clone / package).mkdir(parents=True)
        (clone / package / "__init__.py").write_text("NUMBER = 7\n")
    (clone / "tests").symlink_to(method.REPO_ROOT / "tests")
    commit = "git init -q && git add . && git -c user.name=a -c user.email=a@example.com commit -qm first"
    subprocess.run(commit, shell=True, cwd=clone, check=True)
    (tmp_path / "example.py").write_text(BENCHMARK)

    command = [sys.executable, tmp_path / "example.py", tmp_path]
    subprocess.run(command, env=os.environ | {"PREVIOUS": "HEAD", "RUNS": ""}, check=True)

    assert (tmp_path / "order").read_text() == "apap"
    assert cells((tmp_path / "example.md").read_text())[-1] == ["version", "0", "7"]


def cells(table):
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines() if "|" in line]
