"""Publishes the problems of a server or an agent to `edgekube status` on the same machine.

A running process responds on a Unix socket. A process that exits with an error leaves that error in a file.
Both are in /run, which is in memory, so this works when the data disk is read-only or full.
"""

import asyncio
import errno
import logging
import socket
import threading
import time
import traceback
import zlib
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec

from edgekube.lib import health_checks
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.errors import EdgekubeError, leaf_exceptions
from edgekube.lib.filesystem.files import write_unsynced
from edgekube.lib.problems import Problem, ProblemError, Problems
from edgekube.lib.process.liveness import DiskWaits
from edgekube.lib.repeated_errors import RepeatedErrors
from edgekube.lib.supervisor import Component, Restart, Supervisor, supervise
from edgekube.lib.version import package_version

log = logging.getLogger(__name__)

FOLDER = Path("/run/edgekube-health")
RESPONSE_SECONDS = health_checks.TIMEOUT_SECONDS + 5
SOCKET_CHECK_SECONDS = 15.0
STABLE_SECONDS = 300.0
"""An exit after this much uptime is not part of a crash loop."""
CRASH_LOOP_EXITS = 3
"""The number of consecutive exits from which a process is considered to be in a crash loop."""
MIN_CRASH_LOOP_SECONDS = 30.0
CRASH_LOOP = "CrashLoop"
COMPANIONS = ("ingress", "port-publisher")
"""The processes that run next to an agent, which passes their problems on to the server."""
RUN_CHECKS = 1
ONLINE = 2
GATE = 4
"""A request is one byte with these three flags. See `HealthFiles.query`."""
DISK_ERRORS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO})
SQLITE_DISK_ERRORS = ("SQLITE_FULL", "SQLITE_IOERR")


class ExitRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The error with which a process exited.

    Attributes:
        problem: The error and its remedy.
        is_refusal: Whether the error was a ProblemError, which a restart does not fix.
        was_started: Whether the process had finished starting.
        count: The number of consecutive exits.
        uptime: The seconds for which the process ran.
        time: The time of the exit on the monotonic clock, in seconds.
        version: The package version of the process. Exits of another version are no part of a crash loop.
    """

    problem: Problem
    is_refusal: bool
    was_started: bool
    count: int
    uptime: float
    time: float
    version: str


class HealthResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a running process. `name` is the name of its node or server."""

    is_started: bool
    name: str
    problems: tuple[Problem, ...]


@dataclass(frozen=True, slots=True)
class HealthFiles:
    """The socket and the exit record of the "server" or "agent" (`service`) that uses `data_dir`."""

    service: str
    data_dir: Path = Path("/")
    folder: Path = FOLDER

    @property
    def socket_file(self) -> Path:
        """The Unix socket of the running process."""
        return self.folder / f"{self.service}-{zlib.crc32(bytes(self.data_dir.resolve())):08x}.sock"

    @property
    def exit_file(self) -> Path:
        """The file that holds the ExitRecord until the process has started again."""
        return self.socket_file.with_suffix(".json")

    @property
    def kill_file(self) -> Path:
        """The ExitRecord that a process writes in advance. It remains only if the process is killed."""
        return self.socket_file.with_suffix(".killed")

    def last_exit(self) -> ExitRecord | None:
        """Return the error that ended the process, or None if it has started successfully since then."""
        return _read_record(self.exit_file)

    def last_kill(self) -> ExitRecord | None:
        """Return the record of a process that no longer runs because it was killed, or None."""
        if (record := _read_record(self.kill_file)) is None:
            return None
        uptime = record.uptime + time.monotonic() - record.time
        return msgspec.structs.replace(
            record, uptime=uptime, count=record.count if uptime < STABLE_SECONDS else 1
        )

    def is_started(self) -> bool:
        """Return whether the process is running and has finished starting."""
        with suppress(TimeoutError):
            response = self.query(run_checks=False, timeout_seconds=1.0)
            return response is not None and response.is_started
        return False

    def query(
        self,
        *,
        run_checks: bool,
        online: bool = False,
        is_gate: bool = False,
        timeout_seconds: float = RESPONSE_SECONDS,
    ) -> HealthResponse | None:
        """Return the state of the process, or None if it is not running.

        Args:
            run_checks: Whether the process runs its health checks before it responds.
            online: Whether those checks require a connection to the server.
            is_gate: Whether they include the checks for a change on trial, which get additional time.
            timeout_seconds: The time to wait for the response.

        Raises:
            TimeoutError: The process is running but does not respond.
        """
        if is_gate:
            timeout_seconds += health_checks.GATE_TIMEOUT_SECONDS - health_checks.TIMEOUT_SECONDS
        try:
            with self.connect(timeout_seconds) as connection:
                connection.sendall(bytes([RUN_CHECKS * run_checks | ONLINE * online | GATE * is_gate]))
                with connection.makefile("rb") as response:
                    return msgspec.json.decode(response.read(), type=HealthResponse)
        except (TimeoutError, BlockingIOError) as error:
            raise TimeoutError(f"the {self.service} does not respond") from error
        except (OSError, msgspec.DecodeError):
            return None

    @contextmanager
    def connect(self, timeout_seconds: float) -> Iterator[socket.socket]:
        """Connect to the socket of the process. Raise OSError if the process is not running."""
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(timeout_seconds)
            connection.connect(str(self.socket_file))
            yield connection


def _read_record(file: Path) -> ExitRecord | None:
    try:
        return msgspec.json.decode(file.read_bytes(), type=ExitRecord)
    except (OSError, msgspec.DecodeError):
        return None


def run_companion(service: str, main: Awaitable[None]) -> None:
    """Run one of the COMPANIONS in a new event loop, and publish its problems for the agent."""
    problems = Problems()
    problems.mark_started(service)
    publisher = HealthPublisher(HealthFiles(service), problems)
    with publisher.publishing():
        asyncio.run(publisher.monitor(main))


def find_companion_problems(files: HealthFiles) -> Iterator[Problem]:
    """Yield the problems of one of the COMPANIONS, unless it was never started or was stopped normally."""
    failing = Problem(
        reason="CompanionFailing", message=f"The {files.service} process", variant=files.service
    )
    try:
        if response := files.query(run_checks=False, timeout_seconds=5.0):
            for each in response.problems:
                yield each if each.reason == "PortNotPublished" else failing.because(each.message)
        elif last := files.last_exit() or files.last_kill():
            yield failing.because(last.problem.message)
    except TimeoutError:
        yield failing.because("it does not respond")


def problem_of(error: BaseException, files: HealthFiles) -> Problem:
    """Return the most specific problem in the exception or exception group that ended a process."""
    errors = list(leaf_exceptions(error))
    for each in errors:
        if isinstance(each, ProblemError):
            return each.problem
    first = errors[0]
    is_described = isinstance(first, EdgekubeError | OSError)
    text = str(first) if is_described else traceback.format_exception_only(first)[-1].strip()
    message = f"The {files.service} exited with an error: {text}"
    if _is_disk_error(first):
        return Problem(reason="DiskNotWritable", message=message, values={"path": str(files.data_dir)})
    return Problem(reason="Exited", message=message)


def _is_disk_error(error: BaseException | None) -> bool:
    return error is not None and (
        (isinstance(error, OSError) and error.errno in DISK_ERRORS)
        or getattr(error, "sqlite_errorname", "").startswith(SQLITE_DISK_ERRORS)
        or _is_disk_error(error.__cause__)
    )


class HealthPublisher:
    """Makes the problems of this process, and the error that ends it, available to `edgekube status`.

    A thread serves the socket, so the problems are also available before the event loop starts.
    """

    def __init__(self, files: HealthFiles, problems: Problems) -> None:
        self.supervisor = Supervisor(problems)
        self._files = files
        self._problems = problems
        self._version = package_version()
        previous = files.last_exit() or files.last_kill()
        self._previous = previous if previous and previous.version == self._version else None
        self._listener: socket.socket | None = None
        self._began = time.monotonic()
        self._loop: asyncio.AbstractEventLoop | None = None

    @contextmanager
    def publishing(self) -> Iterator[None]:
        """Serve the socket during a `with` block, and record the exception that ends the block."""
        try:
            self._listen()
        except OSError as error:
            path = self._files.socket_file
            log.info("`edgekube status` cannot show the problems of this process: %s: %s", path, error)
        if self._listener is None:
            yield
            return
        try:
            yield
        except Exception as error:
            self._record_exit(error, self._files.exit_file)
            if all(map(_is_disk_error, leaf_exceptions(error))):
                # The error of a failed write names neither a path nor a remedy.
                raise ProblemError(problem_of(error, self._files)) from error
            raise
        else:
            self._forget_exit()
        finally:
            with suppress(OSError):
                self._files.kill_file.unlink(missing_ok=True)
                self._files.socket_file.unlink(missing_ok=True)
            self._close_listener()

    async def monitor(self, main: Awaitable[None]) -> None:
        """Await the main coroutine of this process, supervise its loops, and run its health checks."""
        self._loop = asyncio.get_running_loop()
        problems = self._problems
        with self.supervisor.supervising():
            monitors = supervise(
                Component("previous-exit", self._report_previous_exit, restart=Restart.ON_FAILURE),
                Component("health-checks", partial(health_checks.check_periodically, problems)),
                Component(
                    "disk-waits",
                    partial(
                        health_checks.keep_reporting, DiskWaits().find, grace_seconds=30, interval_seconds=30
                    ),
                ),
                Component("health-socket", self._keep_listening),
                Component("repeated-errors", RepeatedErrors(problems).run),
            )
            # A TaskGroup would wrap the error that ends the process in another exception group.
            task = asyncio.create_task(monitors, name="health")
            try:
                await main
            finally:
                self._loop = None
                await cancel_and_wait(task)

    async def _keep_listening(self) -> None:
        """Open the socket again whenever another program has deleted its file."""
        while True:
            await asyncio.sleep(SOCKET_CHECK_SECONDS)
            if self._listener is not None and not self._files.socket_file.exists():
                self._listen()

    def _listen(self) -> None:
        """Open and serve the socket, unless another process already does. Raise OSError on failure."""
        with suppress(OSError), self._files.connect(1.0):
            return
        path = self._files.socket_file
        listener = socket.socket(socket.AF_UNIX)
        try:
            path.parent.mkdir(exist_ok=True)
            path.unlink(missing_ok=True)
            listener.bind(str(path))
            path.chmod(0o600)
            listener.listen()
        except OSError:
            listener.close()
            raise
        self._close_listener()
        self._listener = listener
        threading.Thread(target=self._serve, args=(listener,), name="health", daemon=True).start()

    def _close_listener(self) -> None:
        if self._listener is not None:
            with suppress(OSError), self._listener:
                self._listener.shutdown(socket.SHUT_RDWR)
            self._listener = None

    def _serve(self, listener: socket.socket) -> None:
        while listener.fileno() >= 0:
            try:
                with listener.accept()[0] as connection:
                    connection.settimeout(RESPONSE_SECONDS)
                    if request := connection.recv(1):
                        connection.sendall(msgspec.json.encode(self._response(request[0])))
            except Exception:  # noqa: BLE001 - the client has left, or the process is exiting
                time.sleep(0.1)

    def _response(self, flags: int) -> HealthResponse:
        problems = self._problems
        if self._loop is None or not (problems.is_started and flags & RUN_CHECKS):
            return HealthResponse(
                is_started=problems.is_started and self._loop is not None,
                name=problems.name,
                problems=problems.current,
            )
        # If the event loop hangs, the client times out and reports that.
        checks = health_checks.check_now(problems, online=bool(flags & ONLINE), is_gate=bool(flags & GATE))
        checked = asyncio.run_coroutine_threadsafe(checks, self._loop)
        return HealthResponse(is_started=True, name=problems.name, problems=checked.result())

    async def _report_previous_exit(self) -> None:
        """Delete the previous error once this process has started, and report it if it was a crash."""
        problems = self._problems
        previous = self._previous
        await problems.changed.until(lambda: problems.is_started)
        self._forget_exit()
        if self._listener is not None:
            killed = EdgekubeError("it was killed, for example for lack of memory or by systemd's watchdog")
            self._record_exit(killed, self._files.kill_file)
        if previous is None or not previous.was_started:
            return
        service = self._files.service
        if previous.count < CRASH_LOOP_EXITS:
            problems.repaired("Restarted", f"The {service} was restarted. {previous.problem.message}")
            return
        message = f"The {service} keeps restarting. {previous.problem.message}"
        problems.report(Problem(reason=CRASH_LOOP, message=message))
        await asyncio.sleep(max(2 * previous.uptime, MIN_CRASH_LOOP_SECONDS))
        problems.clear(CRASH_LOOP)

    def _record_exit(self, error: Exception, file: Path) -> None:
        now = time.monotonic()
        uptime = now - self._began
        record = ExitRecord(
            problem=problem_of(error, self._files),
            is_refusal=any(isinstance(each, ProblemError) for each in leaf_exceptions(error)),
            was_started=self._problems.is_started,
            count=self._previous.count + 1 if self._previous and uptime < STABLE_SECONDS else 1,
            uptime=uptime,
            time=now,
            version=self._version,
        )
        with suppress(OSError):
            write_unsynced(file, msgspec.json.encode(record))

    def _forget_exit(self) -> None:
        with suppress(OSError):
            self._files.exit_file.unlink()
