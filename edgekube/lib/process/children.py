"""Starts and stops the long-lived helper programs, which terminate together with this process.

A `Program` describes how to start one, and `running` runs it for the duration of a block. The module
`restarts` repeats that block when it fails.
"""

import asyncio
import os
import signal
import sys
from asyncio.subprocess import DEVNULL, Process
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import KW_ONLY, dataclass, field
from pathlib import Path
from typing import Any, NoReturn, TypeVar

from edgekube.lib.aio import race
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.libc import libc
from edgekube.lib.process.helper_users import HelperUser, helper_environment
from edgekube.lib.process.liveness import (
    Probe,
    kill_with_workers,
    wait_until_hung,
)
from edgekube.lib.tasks import time_limit

T = TypeVar("T")

PR_SET_PDEATHSIG = 1
STOP_TIMEOUT_SECONDS = 5.0
MAX_OUTPUT_BYTES = 1 << 16
"""The amount of recent output that is kept, which is also the capacity of a pipe."""
MAX_CAUSE_LENGTH = 400


class ProgramFailed(EdgekubeError):
    """A program could not start, has exited or hangs. The message does not include the program's name."""


class ProgramHung(ProgramFailed):
    """A program was killed because it hung."""


def _echo(lines: str) -> None:
    with suppress(OSError):
        sys.stderr.write(lines)


def _last_line(output: str) -> str:
    return output.strip().rpartition("\n")[2]


@dataclass(frozen=True, slots=True)
class Program:
    """Describes how to start a helper program.

    Attributes:
        user: The user to run it as, with only `capabilities`. None keeps the rights of this process.
        stdin: A file descriptor, DEVNULL or PIPE.
        files: Further file descriptors that the program inherits.
        output: A file to which stdout and stderr are appended, or a function that receives one or more
            complete lines at a time. By default, they go to the standard error of this process.
        find_error: Extracts the cause of a failure from the recent output.
        has_own_session: Whether to shield the program from Ctrl+C, because the shutdown still needs it.
    """

    command: Sequence[str]
    _: KW_ONLY
    user: HelperUser | None = None
    capabilities: Sequence[str] = ()
    cwd: Path | None = None
    env: Mapping[str, str] = field(default_factory=helper_environment, repr=False)
    stdin: int = DEVNULL
    files: Sequence[int] = ()
    output: Path | Callable[[str], None] = _echo
    find_error: Callable[[str], str] = _last_line
    has_own_session: bool = False


class Child:
    """The process of a Program. Each method that waits for it kills it and raises ProgramHung if it hangs."""

    def __init__(self, process: Process, last_error: Callable[[], str]) -> None:
        self.pid = process.pid
        self.stdin = process.stdin
        self._process = process
        self._last_error = last_error

    @property
    def exit_code(self) -> int | None:
        """None while the process runs. A negative code is the number of the signal that has killed it."""
        return self._process.returncode

    def send_signal(self, number: int) -> None:
        """Send a signal, unless the process has exited."""
        if self.exit_code is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def failure(self, summary: str = "") -> ProgramFailed:
        """Return an error with `summary`, or else the exit code, and the cause from the program's output."""
        summary = summary or f"it exited with code {self.exit_code}"
        cause = self._last_error()[:MAX_CAUSE_LENGTH]
        return ProgramFailed(f"{summary}: {cause}" if cause else summary)

    async def wait_for_success(self, probe: Probe | None = None, *, extra_pause_seconds: float = 0) -> None:
        """Wait until the process exits. Raise ProgramFailed unless its exit code is 0."""
        if await race(self._process.wait(), self._kill_if_hung(probe, extra_pause_seconds)):
            raise self.failure()

    async def raise_on_exit(self, probe: Probe | None = None) -> NoReturn:
        """Raise ProgramFailed when the process exits."""
        await self.wait_for_success(probe)
        raise self.failure()

    async def _kill_if_hung(self, probe: Probe | None, extra_pause_seconds: float) -> NoReturn:
        await wait_until_hung(self.pid, probe, extra_pause_seconds=extra_pause_seconds)
        kill_with_workers(self.pid)
        raise ProgramHung("it hung and was killed")

    async def wait_until_ready(self, ready: Coroutine[Any, Any, T], *, seconds: float) -> T:
        """Return the result of `ready`. Raise ProgramFailed if the process exits or `seconds` pass first."""
        try:
            async with time_limit(seconds):
                return await race(ready, self.raise_on_exit())
        except TimeoutError as error:
            raise self.failure(f"it did not start within {seconds:.0f} s") from error

    async def stop(self) -> None:
        """Send SIGTERM, and SIGKILL after STOP_TIMEOUT_SECONDS or if this call is canceled."""
        self.send_signal(signal.SIGTERM)
        try:
            with suppress(TimeoutError):
                async with time_limit(STOP_TIMEOUT_SECONDS):
                    await self._process.wait()
        finally:
            self.send_signal(signal.SIGKILL)
            await self._process.wait()


@asynccontextmanager
async def running(program: Program) -> AsyncIterator[Child]:
    """Start a program, and stop it at the end of the block. Raise ProgramFailed if it cannot be started."""
    with ExitStack() as stack:
        try:
            command = program.command
            if program.user is not None:
                command = program.user.command(*command, capabilities=program.capabilities)
            target = program.output
            output = _LogFile(target, stack) if isinstance(target, Path) else _Pipe(target, stack)
            process = await asyncio.create_subprocess_exec(
                *command,
                stdin=program.stdin,
                stdout=output.descriptor,
                stderr=output.descriptor,
                cwd=program.cwd,
                env=dict(program.env),
                pass_fds=program.files,
                preexec_fn=die_with_parent(os.getpid()),
                start_new_session=program.has_own_session,
            )
        except OSError as error:
            raise ProgramFailed(str(error)) from error
        child = Child(process, lambda: program.find_error(output.read_recent().decode(errors="replace")))
        try:
            yield child
        finally:
            if process.stdin is not None:
                process.stdin.close()
            await child.stop()
            output.read_recent()


class _LogFile:
    """Output that a program writes directly to a file, so that a busy parent cannot block it."""

    def __init__(self, path: Path, stack: ExitStack) -> None:
        self.descriptor = DEVNULL
        self._start = 0
        with suppress(OSError):  # The program must also run while the disk is full.
            self.descriptor = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)
            stack.callback(os.close, self.descriptor)
            self._start = os.fstat(self.descriptor).st_size

    def read_recent(self) -> bytes:
        try:
            start = max(self._start, os.fstat(self.descriptor).st_size - MAX_OUTPUT_BYTES)
            return os.pread(self.descriptor, MAX_OUTPUT_BYTES, start)
        except OSError:
            return b""


class _Pipe:
    """Output that is passed to a function.

    With asyncio's own pipes, an exit would go unnoticed until the program's children have exited too.
    """

    def __init__(self, receive: Callable[[str], None], stack: ExitStack) -> None:
        self._receive = receive
        self._recent = b""
        self._unfinished_line = b""
        self._reader, self.descriptor = os.pipe()
        stack.callback(os.close, self._reader)
        stack.callback(os.close, self.descriptor)
        os.set_blocking(self._reader, False)
        loop = asyncio.get_running_loop()
        loop.add_reader(self._reader, self.read_recent)
        stack.callback(loop.remove_reader, self._reader)

    def read_recent(self) -> bytes:
        with suppress(BlockingIOError):
            data = os.read(self._reader, MAX_OUTPUT_BYTES)
            self._recent = (self._recent + data)[-MAX_OUTPUT_BYTES:]
            lines, newline, rest = (self._unfinished_line + data).rpartition(b"\n")
            self._unfinished_line = rest[:MAX_OUTPUT_BYTES]
            if newline:
                self._receive((lines + newline).decode(errors="replace"))
        return self._recent


def die_with_parent(parent: int) -> Callable[[], None]:
    """Return a `preexec_fn` that makes the kernel send SIGTERM to a child when its parent exits.

    `parent` is the process ID of the parent. See PR_SET_PDEATHSIG in prctl(2).
    """
    # Look these up now, because it is not safe to load anything between fork and exec.
    prctl = libc().prctl
    getppid = os.getppid
    exit_now = os._exit

    def prepare() -> None:
        prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
        if getppid() != parent:
            exit_now(1)

    return prepare


def python_module(
    module: str, *arguments: object, files: Sequence[int] = (), stdin: int = DEVNULL
) -> Program:
    """Return the Program that runs a module of edgekube."""
    # These variables can determine where the interpreter finds edgekube.
    python = {name: value for name, value in os.environ.items() if name.startswith("PYTHON")}
    command = (sys.executable, "-m", module, *map(str, arguments))
    return Program(command, env=helper_environment(**python), stdin=stdin, files=files)
