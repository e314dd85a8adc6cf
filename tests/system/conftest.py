"""Marks the long suites, and skips them unless the command line selects them.

Each folder here is one suite, and its tests get a marker with the folder's name. To run a suite, name its
marker with `-m` or pass a path in this folder. `make system-test SUITE=NAME` also installs what the suite
needs.
"""

import re
from pathlib import Path

import pytest

SYSTEM_TESTS = Path(__file__).parent


def pytest_itemcollected(item: pytest.Item) -> None:
    item.add_marker("system")
    item.add_marker(suite_of(item))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    if not is_requested(item):
        pytest.skip("This is a long suite. Run it with `make system-test SUITE=NAME`.")
    if item.get_closest_marker("vm") and " vm=" not in Path("/proc/cmdline").read_text():
        pytest.skip("This test changes the machine, so it only runs in tools/vm.")


def suite_of(item: pytest.Item) -> str:
    return item.path.relative_to(SYSTEM_TESTS).parts[0]


def is_requested(item: pytest.Item) -> bool:
    """Return whether the command line selects the test by its suite's marker or by a path here."""
    config = item.config
    if {"system", suite_of(item)} & set(re.findall(r"\w+", config.getoption("markexpr"))):
        return True
    paths = [
        (config.invocation_params.dir / argument.partition("::")[0]).resolve() for argument in config.args
    ]
    test_file = item.path.resolve()
    return any(
        path.is_relative_to(SYSTEM_TESTS.resolve()) and test_file.is_relative_to(path) for path in paths
    )
