"""Fails a unit test that starts a program or is marked as needing root."""

import sys

import pytest

ADVICE = "Use a fake, or move the test to the same path in tests/integration/."
START_EVENTS = frozenset(
    {"subprocess.Popen", "os.exec", "os.fork", "os.forkpty", "os.posix_spawn", "os.system"}
)
"""The events that Python audits before it starts a process (PEP 578)."""

# An audit hook cannot be removed, so it is inactive while this is None.
attempts: list[str] | None = None


def refuse_programs(event: str, arguments: tuple[object, ...]) -> None:
    if event in START_EVENTS and attempts is not None:
        attempts.append(f"{event}{arguments[:2]}")
        raise RuntimeError(f"A unit test must not start a program. {ADVICE}")


def pytest_configure() -> None:
    sys.addaudithook(refuse_programs)


@pytest.hookimpl(wrapper=True)
def without_programs(item: pytest.Item):
    """Run one phase of a test, and fail it even if the code under test catches the hook's exception."""
    global attempts  # noqa: PLW0603
    attempts = refused = []
    try:
        result = yield
    finally:
        attempts = None
        if refused:
            pytest.fail(f"A unit test must not start a program, but this one called {refused[0]}. {ADVICE}")
    if item.get_closest_marker("root"):
        pytest.fail(f"A unit test must not need root. {ADVICE}")
    return result


# pytest calls these hooks only for the tests in this folder.
pytest_runtest_setup = without_programs
pytest_runtest_call = without_programs


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None):
    if nextitem is None:  # The last teardown also stops the clusters that other tests have shared.
        return (yield)
    return (yield from without_programs(item))
