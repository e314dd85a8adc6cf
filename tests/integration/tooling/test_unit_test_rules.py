"""Tests that tests/unit/conftest.py fails the tests that belong in tests/integration/."""

import re
import shutil
import subprocess
import sys

from tests.support.paths import REPO_ROOT

TESTS = """
import contextlib, os, subprocess, pytest

@pytest.fixture(scope="module")
def program():
    os.system("true")

def test_fixture(program): ...

def test_hidden():
    with contextlib.suppress(Exception):
        subprocess.run(["true"])

@pytest.mark.root
def test_root(): ...

def test_pure(): ...
"""


def test_only_unit_tests_fail_if_they_start_a_program_or_need_root(tmp_path):
    for kind in ("unit", "integration"):
        (tmp_path / kind).mkdir()
        (tmp_path / kind / f"test_{kind}.py").write_text(TESTS)
    shutil.copy(REPO_ROOT / "tests/unit/conftest.py", tmp_path / "unit")
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-rp", "unit", "integration"]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False).stdout
    assert re.findall(r"PASSED unit/.*::(\w+)", output) == ["test_pure"]
    assert output.count("PASSED integration/") == 4
    assert "this one called subprocess.Popen('true'" in output
