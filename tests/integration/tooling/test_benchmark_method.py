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
method.busy_cores = lambda: 0
method.REPO_ROOT = folder / "clone"

def measure(column):
    with (folder / "order").open("a") as order:
        order.write(column)
    import edgekube
    return {"version": getattr(edgekube, "NUMBER", 0)}
"""
COLUMNS = """
method.compare({"a": lambda: measure("a")}, previous=lambda: measure("p"), runs=2)
"""
PARTS = """
parts = {
    "waiting": lambda: {"first": measure("w")["version"] + 1},
    "failing": lambda: {"second": 14 / measure("f")["version"]},
    "working": lambda: {"third": 3},
}
method.compare_parts(parts, background=["waiting"])
"""


def run_benchmark(tmp_path, main):
    """Run a benchmark whose previous commit has the version 7, and return its exit code."""
    clone = tmp_path / "clone"
    for package in ("edgekube", "firmware_config"):
        (clone / package).mkdir(parents=True)
        (clone / package / "__init__.py").write_text("NUMBER = 7\n")
    (clone / "tests").symlink_to(method.REPO_ROOT / "tests")
    commit = "git init -q && git add . && git -c user.name=a -c user.email=a@example.com commit -qm first"
    subprocess.run(commit, shell=True, cwd=clone, check=True)
    (tmp_path / "example.py").write_text(BENCHMARK + main)

    command = [sys.executable, tmp_path / "example.py", tmp_path]
    return subprocess.run(command, env=os.environ | {"PREVIOUS": "HEAD", "RUNS": ""}, check=False).returncode


def test_runs_alternate_and_only_the_previous_column_imports_the_earlier_commit(tmp_path):
    assert run_benchmark(tmp_path, COLUMNS) == 0
    assert (tmp_path / "order").read_text() == "apap"
    assert cells((tmp_path / "example.md").read_text())[-1] == ["version", "0", "7"]


def test_failed_part_leaves_only_its_own_cell_empty(tmp_path):
    assert run_benchmark(tmp_path, PARTS) == 1
    report = (tmp_path / "example.md").read_text()
    assert sorted(cells(report)[2:]) == [
        ["first", "1, ratio 0.12", "8"],
        ["second", "", "2"],
        ["third", "3, ratio 1.00", "3"],
    ]
    assert "A run of failing with edgekube failed" in report


def cells(table):
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines() if "|" in line]
