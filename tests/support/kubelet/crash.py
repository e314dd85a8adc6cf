"""Crashes an agent before or after one chosen call, so that tests can check how it recovers."""

import asyncio
import contextlib
import functools
import itertools
import os
from dataclasses import dataclass, field
from pathlib import Path

from hypothesis import settings

from tests.support import waiting

CHANGES = {
    "containers": ("create", "start", "stop", "remove", "update"),
    "images": ("pull",),
    "sessions": ("exec", "exec_sync"),
    "network": ("reserve", "attach", "detach"),
}
READS = {
    "containers": ("inspect", "list", "stats"),
    "images": ("inspect", "list"),
    "sessions": (),
    "network": ("list",),
}
FILES = ("mkdir", "symlink", "rename", "replace", "unlink", "rmdir", "chmod", "chown")
WRITES = ("write_bytes", "write_text", "touch")


STEP = 0.2
SAMPLE_INTERVAL = 4


def sampled_crash_points(first=1):
    """Count through every fourth crash point in `make test`, and through all of them in the `fuzz` suite.

    A test that uses this function needs the `fuzz` marker.

    Args:
        first: The first crash point of the sample. Similar scenarios cover more if they start differently.
    """
    return itertools.count(first, SAMPLE_INTERVAL) if settings().derandomize else itertools.count(1)


class AgentCrash(BaseException):
    """Simulates the death of the agent. It is a BaseException so that the agent cannot catch it."""


@dataclass
class CrashInjector:
    """Counts an agent's calls, and crashes the agent at call number `at`.

    If `after` is true, the crash happens after the call has completed. Otherwise it happens before.
    """

    at: int
    after: bool
    count: int = 0
    crashed: bool = False
    starts: list[str] = field(default_factory=list)
    kill: object = None
    """A function that cancels the agent's task."""

    def reached(self):
        """Count one call, and return whether the agent must crash at it."""
        self.count += 1
        return self.count == self.at and not self.crashed

    def crash(self):
        """Crash the agent."""
        self.crashed = True
        self.kill()

    def call(self, name, function):
        """Wrap an adapter method so that its calls are counted and can trigger the crash."""

        @functools.wraps(function)
        async def wrapped(*args, **kwargs):
            should_crash = self.reached()
            if should_crash and not self.after:
                self.crash()
                await asyncio.Event().wait()
            try:
                result = await function(*args, **kwargs)
                if name == "start":
                    self.starts.append(args[0])
            finally:
                if should_crash:
                    self.crash()
                    await asyncio.Event().wait()
            return result

        return wrapped

    def instrument(self, adapter, names):
        """Wrap the named methods of an adapter, and return the adapter."""
        for name in names:
            setattr(adapter, name, self.call(name, getattr(adapter, name)))
        return adapter

    @contextlib.contextmanager
    def instrument_files(self, folder, monkeypatch):
        """Make every file change below `folder` a possible crash point.

        Changes relative to a directory file descriptor also count.
        """

        def wrap(function):
            @functools.wraps(function)
            def wrapped(path, *args, **kwargs):
                is_below_folder = isinstance(path, str | Path) and str(path).startswith(str(folder))
                if not is_below_folder and kwargs.get("dir_fd") is None:
                    return function(path, *args, **kwargs)
                should_crash = self.reached()
                if should_crash and not self.after:
                    self.crash_during_file_change()
                result = function(path, *args, **kwargs)
                if should_crash:
                    self.crash_during_file_change()
                return result

            return wrapped

        with monkeypatch.context() as patch:
            for name in FILES:
                patch.setattr(os, name, wrap(getattr(os, name)))
            for name in WRITES:
                patch.setattr(Path, name, wrap(getattr(Path, name)))
            yield

    def crash_during_file_change(self):
        """Crash between two file changes, and leave any unfinished work as it is."""
        self.crashed = True
        raise AgentCrash


class Proxy:
    """A per-agent proxy for an adapter, so that wrapping its methods does not affect the next agent."""

    def __init__(self, inner):
        self._inner = inner

    def __getattr__(self, name):
        return getattr(self._inner, name)


class CrashingNode:
    """A node whose agent crashes once. The waiting methods restart the agent after the crash."""

    def __init__(self, harness, injector, calls):
        self.harness = harness
        self.injector = injector
        self.calls = calls
        injector.kill = self.kill
        harness.runtime_wrapper = self._runtime
        harness.network_wrapper = lambda network: injector.instrument(
            Proxy(network), calls.get("network", ())
        )

    def kill(self):
        """Cancel the running agent."""
        self.harness.task.cancel()

    def _runtime(self, runtime):
        for interface in ("containers", "images", "sessions"):
            self.injector.instrument(getattr(runtime, interface), self.calls.get(interface, ()))
        return runtime

    async def until(self, condition, seconds=300):
        """Wait in virtual time for a condition, and restart the agent if it has crashed."""

        async def check():
            if condition():
                return True
            await self.check()
            return False

        await waiting.until(check, seconds=seconds, interval=STEP)

    async def sleep(self, seconds):
        """Wait for some seconds of virtual time, and restart the agent if it has crashed."""
        until = self.harness.now() + seconds
        await self.until(lambda: self.harness.now() >= until)

    async def check(self):
        """Restart the agent if it has crashed."""
        task = self.harness.task
        if task is None or not task.done():
            return
        with contextlib.suppress(asyncio.CancelledError, AgentCrash):
            try:
                task.result()
            except BaseExceptionGroup as group:
                if group.split(AgentCrash)[1] is not None:
                    raise
        self.harness.start()
