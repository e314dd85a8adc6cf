"""Simulates a process with streams, signals and an exit code. Its program is a coroutine."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

STDOUT = 1
STDERR = 2
SIGKILL_CODE = 137

Program = Callable[["FakeProcess"], Awaitable[int]]
"""A coroutine function that runs in a FakeProcess and returns the exit code."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessContext:
    """The environment, user, mounts and limits of a simulated process."""

    env: Mapping[str, str] = field(default_factory=dict)
    user: str = ""
    hostname: str = ""
    read_only_root: bool = False
    mounts: Mapping[str, tuple[Path, bool]] = field(default_factory=dict)
    """The source path on the node and the read-only flag of each mount, by target path."""
    memory: int | None = None


class FakeProcess:
    """A simulated process. All output is passed, in order, to every callback in `sinks`."""

    def __init__(self, argv: tuple[str, ...], context: ProcessContext, *, tty: bool, stdin: bool) -> None:
        self.argv = argv
        self.context = context
        self.tty = tty
        self.size = (80, 24)
        self.traps: dict[str, str] = {}
        self.oom = False
        self.ended: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self.sinks: list[Callable[[int, bytes], None]] = []
        self._stdin = asyncio.StreamReader()
        self._signals: asyncio.Queue[str] = asyncio.Queue(maxsize=64)
        self._task: asyncio.Task[None] | None = None
        if not stdin:
            self._stdin.feed_eof()

    def start(self, program: Program) -> None:
        """Start running a program. The `ended` future receives its exit code."""
        self._task = asyncio.get_running_loop().create_task(self._run(program))

    def emit(self, channel: int, data: bytes) -> None:
        """Write to stdout or stderr. With a terminal, all output goes to stdout and lines end in CR LF."""
        if self.tty:
            channel = STDOUT
            data = data.replace(b"\n", b"\r\n")
        for sink in tuple(self.sinks):
            sink(channel, data)

    def feed(self, data: bytes) -> None:
        """Send data to the process's stdin. Empty data closes stdin."""
        if self._stdin.at_eof() or self.ended.done():
            return
        if data:
            self._stdin.feed_data(data)
        else:
            self._stdin.feed_eof()

    async def read(self) -> bytes:
        """Read the available data from stdin. Return b"" at the end of the input."""
        return await self._stdin.read(65536)

    async def readline(self) -> bytes:
        """Read one line from stdin."""
        return await self._stdin.readline()

    def signal(self, name: str) -> None:
        """Deliver a signal to the process.

        Like PID 1 in a container, the process ignores every signal without a trap except SIGKILL (see
        pid_namespaces(7)).
        """
        if name == "SIGKILL":
            self.finish(SIGKILL_CODE)
        elif name in self.traps:
            self._signals.put_nowait(name)

    def finish(self, code: int) -> None:
        """Make the process exit immediately with the given code."""
        if not self.ended.done():
            self.ended.set_result(code)
        if self._task is not None and self._task is not _current():
            self._task.cancel()

    async def next_signal(self) -> str:
        """Wait for a signal that has a shell `trap`, and return the commands of that trap."""
        return self.traps[await self._signals.get()]

    async def _run(self, program: Program) -> None:
        code = await program(self)
        self.finish(code)


def _current() -> asyncio.Task[object] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:
        return None
