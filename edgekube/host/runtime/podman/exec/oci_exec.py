"""Implements ExecSync by calling the OCI runtime directly (`crun exec`), as CRI-O does.

This is for probes, which run every few seconds. An exec through podman starts a conmon and a second podman
process, and syncs podman's database to flash several times (see tests/benchmarks/exec_probe.py).

The command uses the `process` section of the container's own configuration, so it has the same user,
capabilities, environment and limits. See config.md in the OCI runtime specification.
"""

import asyncio
import contextlib
import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import cast

import msgspec

from edgekube.host.runtime.base import (
    EXEC_OUTPUT_BYTES,
    ContainerRuntimeError,
    ExecResult,
    InvalidContainerSpec,
    RuntimeUnavailable,
)
from edgekube.host.runtime.podman.apparmor import DefaultProfile
from edgekube.host.runtime.podman.private_files.bundles import read_process
from edgekube.host.runtime.podman.private_files.handlers import RuntimeHandlers, is_gvisor
from edgekube.lib.aio import wait_for_event
from edgekube.lib.json_types import JsonObject
from edgekube.lib.libc import memfd_create
from edgekube.lib.process.apparmor import RUN_NEXT_UNCONFINED

DRAIN_SECONDS = 0.1
"""The time to wait for more output after the command exits. One of its children may keep the pipe open."""
KILL_TIMEOUT_SECONDS = 5
MAX_KILLED = 256
DISCARD_SECONDS = 0.01
"""The pause between reads once the output limit is reached, so that a probe with endless output cannot keep
the agent busy.
"""
LAUNCHER = (
    "/bin/sh",
    "-c",
    f'echo "$0" 2>/dev/null >/proc/self/oom_score_adj; {RUN_NEXT_UNCONFINED}; exec "$@"',
)
"""A command prefix that sets the OOM score, and gives the command the container's own AppArmor label.

Without it, the command would inherit the agent's protection from the OOM killer.
"""


class ProcessWatcher(asyncio.SubprocessProtocol):
    """Sets the `exited` event and all events in `waiters` when the OCI runtime process exits."""

    def __init__(self) -> None:
        self.exited = asyncio.Event()
        self.waiters = {self.exited}

    def process_exited(self) -> None:
        """Set the events of all tasks that wait for the OCI runtime process to exit."""
        for waiter in self.waiters:
            waiter.set()


class _OutputCollector(ProcessWatcher):
    def __init__(self) -> None:
        super().__init__()
        self.output = bytearray()
        self.closed = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.SubprocessTransport", transport)

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        self.output += data[: EXEC_OUTPUT_BYTES - len(self.output)]
        pipe = cast("asyncio.ReadTransport", self._transport.get_pipe_transport(fd))
        if len(self.output) >= EXEC_OUTPUT_BYTES and not pipe.is_closing():
            pipe.pause_reading()
            asyncio.get_running_loop().call_later(DISCARD_SECONDS, _resume, pipe)

    def connection_lost(self, _error: Exception | None) -> None:
        self.closed.set()


def _resume(pipe: asyncio.ReadTransport) -> None:
    if not pipe.is_closing():
        pipe.resume_reading()


class OciExecutor:
    """Runs commands in podman's containers by calling the OCI runtime directly.

    `storage` is podman's storage directory. `enter` is a prefix for the runtime's command line.
    """

    def __init__(self, handlers: RuntimeHandlers, storage: Path, *, enter: Sequence[str] = ()) -> None:
        self.handlers = handlers
        self._enter = tuple(enter)
        self._storage = storage
        self.apparmor = DefaultProfile()

    async def exec_sync(self, container: str, command: Sequence[str]) -> ExecResult:
        """Run a command and wait for it to finish. Kill it if the caller is canceled.

        Raises:
            ContainerNotFound: The container does not exist.
            RuntimeUnavailable: The OCI runtime could not be started.
        """
        program = self.handlers.program_of(container)
        if not is_gvisor(program):
            return await self._run(container, command)
        # The command is no process of the node, so only gVisor can kill it.
        with os.fdopen(memfd_create("pid")) as file:
            flags = ("--internal-pid-file", f"/proc/self/fd/{file.fileno()}")
            try:
                return await self._run(container, command, flags=flags, pass_fds=(file.fileno(),))
            except asyncio.CancelledError:
                if pid := file.read():
                    limit = ("timeout", "--signal=KILL", str(KILL_TIMEOUT_SECONDS))
                    with contextlib.suppress(OSError):
                        await self._call((*limit, program, "kill", "--pid", pid, container, "KILL"))
                raise

    async def _run(
        self,
        container: str,
        command: Sequence[str],
        *,
        flags: Sequence[str] = (),
        pass_fds: Sequence[int] = (),
    ) -> ExecResult:
        collector = _OutputCollector()
        stdio = (subprocess.PIPE, subprocess.PIPE, subprocess.STDOUT)
        transport = await self.spawn(
            container, command, watcher=collector, stdio=stdio, flags=flags, pass_fds=pass_fds
        )
        # Use an empty pipe and not the host's /dev/null, because OCI runtimes make the container's user the
        # owner of stdin.
        if (stdin := transport.get_pipe_transport(0)) is not None:
            stdin.close()
        try:
            await collector.exited.wait()
            await wait_for_event(collector.closed, DRAIN_SECONDS)
            return ExecResult(transport.get_returncode() or 0, bytes(collector.output))
        finally:
            if not collector.exited.is_set():
                _kill_tree(transport.get_pid())
            transport.close()

    async def spawn(
        self,
        container: str,
        command: Sequence[str],
        *,
        watcher: ProcessWatcher,
        stdio: Sequence[int],
        tty: bool = False,
        flags: Sequence[str] = (),
        pass_fds: Sequence[int] = (),
    ) -> asyncio.SubprocessTransport:
        """Start the OCI runtime to run a command. The runtime exits when the command does.

        Args:
            container: The full container ID.
            watcher: The protocol that receives the events of the process.
            stdio: The stdin, stdout and stderr of the process, as descriptors or `subprocess` constants.
            tty: Whether to allocate a terminal.
            flags: Additional options for the runtime's `exec` command.
            pass_fds: The descriptors to which those options refer.

        Raises:
            ContainerNotFound: The container does not exist.
            RuntimeUnavailable: The OCI runtime could not be started.
        """
        await self.apparmor.load()
        try:
            process = read_process(self._storage, container)
            process.update(args=command, terminal=tty)
            if tty and not any(entry.startswith("TERM=") for entry in process["env"]):
                process["env"].append("TERM=xterm")
            # Use an in-memory file, because the environment may contain Secrets.
            with os.fdopen(memfd_create("process.json"), "wb") as file:
                file.write(msgspec.json.encode(process))
                file.flush()
                transport, _ = await asyncio.get_running_loop().subprocess_exec(
                    lambda: watcher,
                    *self._enter,
                    *LAUNCHER,
                    str(process.get("oomScoreAdj", 0)),
                    self.handlers.program_of(container),
                    "exec",
                    *flags,
                    "--process",
                    f"/proc/self/fd/{file.fileno()}",
                    container,
                    stdin=stdio[0],
                    stdout=stdio[1],
                    stderr=stdio[2],
                    pass_fds=(file.fileno(), *pass_fds),
                    cwd="/",
                    start_new_session=True,
                    env={"PATH": os.environ.get("PATH", os.defpath)},
                )
        except OSError as error:
            raise RuntimeUnavailable(f"cannot run a command in container {container}: {error}") from error
        return transport

    async def update(self, container: str, resources: JsonObject) -> None:
        """Change the cgroup limits of a running container.

        Args:
            container: The full container ID.
            resources: The new limits in the OCI LinuxResources format.

        Raises:
            ContainerRuntimeError: The OCI runtime or the kernel rejected the limits.
            RuntimeUnavailable: The OCI runtime could not be started.
        """
        program = self.handlers.program_of(container)
        if is_gvisor(program):
            raise ContainerRuntimeError("gVisor cannot resize a running container. Recreate the pod")
        command = (program, "update", "--resources", "/dev/stdin", container)
        try:
            result = await self._call(command, msgspec.json.encode(resources))
        except OSError as error:
            raise RuntimeUnavailable(f"cannot update container {container}: {error}") from error
        if result.exit_code:
            raise ContainerRuntimeError(
                f"cannot update the limits: {result.output.decode(errors='replace').strip()}"
            )

    async def version_of(self, program: str) -> str:
        """Return the output of a runtime's `--version`. Raise InvalidContainerSpec if it is damaged."""
        try:
            result = await self._call(("env", program, "--version"))
        except OSError as error:
            raise ContainerRuntimeError(f"cannot run {program}: {error}") from error
        if result.exit_code or not result.output:
            raise InvalidContainerSpec(f"the OCI runtime {program} does not run. Reinstall it on the node")
        return result.output.decode(errors="replace")

    async def _call(self, command: Sequence[str], stdin: bytes = b"") -> ExecResult:
        process = await asyncio.create_subprocess_exec(
            *self._enter,
            *command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env={"PATH": os.environ.get("PATH", os.defpath)},
        )
        output, _ = await process.communicate(stdin)
        return ExecResult(await process.wait(), output)


def _kill_tree(root: int) -> None:
    """Kill a process and its descendants, so that timed-out probes do not pile up in the container."""
    found = [root]
    for pid in found:
        with contextlib.suppress(OSError):
            for children in Path(f"/proc/{pid}/task").glob("*/children"):
                found.extend(map(int, children.read_text().split()[: MAX_KILLED - len(found)]))
    for pid in reversed(found):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
