"""
ExecSync by the OCI runtime itself (`crun exec`), as CRI-O does it: for probes, which run every few seconds.

An exec of podman's starts a monitor and a second podman, and syncs its database to the flash several times
(tests/benchmarks/exec_probe.py). Here the command gets the `process` of the container's own configuration: its user,
capabilities, environment and limits (OCI runtime specification, config.md).
"""

import asyncio
import contextlib
import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any, cast

import msgspec

from edgekube.runtime.base import EXEC_OUTPUT_BYTES, ContainerNotFound, ExecResult, RuntimeUnavailable

DRAIN_SECONDS = 0.1
"""How long output is waited for after the command's end: a child of it may keep the pipe open."""
MAX_KILLED = 256
DISCARD_SECONDS = 0.01
"""Between two reads of output beyond the limit: a probe that prints without end must not keep the agent busy."""
WITH_OOM_SCORE = ("/bin/sh", "-c", 'echo "$0" 2>/dev/null >/proc/self/oom_score_adj; exec "$@"')
"""Else the command would inherit the agent's protection from the out-of-memory killer."""


class _Configuration(msgspec.Struct):
    process: dict[str, Any]


class ProcessWatcher(asyncio.SubprocessProtocol):
    """Sets `exited`, and all `waiters`, when the runtime has ended."""

    def __init__(self) -> None:
        self.exited = asyncio.Event()
        self.waiters = {self.exited}

    def process_exited(self) -> None:
        """Wake who waits."""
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
    """Runs commands in the containers of podman's `storage` folder; `runtime` is the command line of crun or runc."""

    def __init__(self, runtime: Sequence[str], storage: Path) -> None:
        self._runtime = tuple(runtime)
        self._bundles = storage / "overlay-containers"
        self.is_crun = Path(runtime[-1]).name == "crun"

    async def exec_sync(self, container: str, command: Sequence[str]) -> ExecResult:
        """Run a command to its end, or kill it when cancelled; raises ContainerNotFound, RuntimeUnavailable."""
        collector = _OutputCollector()
        stdio = (subprocess.PIPE, subprocess.PIPE, subprocess.STDOUT)
        transport = await self.spawn(container, command, watcher=collector, stdio=stdio)
        # An empty pipe, not the machine's /dev/null: runtimes give stdin to the container's user.
        if (stdin := transport.get_pipe_transport(0)) is not None:
            stdin.close()
        try:
            await collector.exited.wait()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(DRAIN_SECONDS):
                    await collector.closed.wait()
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
    ) -> asyncio.SubprocessTransport:
        """Start the runtime, which ends with the command; raises ContainerNotFound, RuntimeUnavailable."""
        try:
            process = self._process(container)
            process.update(args=command, terminal=tty)
            if tty and not any(entry.startswith("TERM=") for entry in process["env"]):
                process["env"].append("TERM=xterm")
            # In memory: the environment may hold Secrets.
            with os.fdopen(os.memfd_create("process.json"), "wb") as file:
                file.write(msgspec.json.encode(process))
                file.flush()
                transport, _ = await asyncio.get_running_loop().subprocess_exec(
                    lambda: watcher,
                    *WITH_OOM_SCORE,
                    str(process.get("oomScoreAdj", 0)),
                    *self._runtime,
                    "exec",
                    *flags,
                    "--process",
                    f"/proc/self/fd/{file.fileno()}",
                    container,
                    stdin=stdio[0],
                    stdout=stdio[1],
                    stderr=stdio[2],
                    pass_fds=(file.fileno(),),
                    cwd="/",
                    start_new_session=True,
                    env={"PATH": os.environ.get("PATH", os.defpath)},
                )
        except (OSError, msgspec.DecodeError) as error:
            raise RuntimeUnavailable(f"cannot run a command in container {container}: {error}") from error
        return transport

    def _process(self, container: str) -> dict[str, Any]:
        try:
            text = (self._bundles / container / "userdata" / "config.json").read_bytes()
        except FileNotFoundError as error:
            raise ContainerNotFound(container) from error
        return msgspec.json.decode(text, type=_Configuration).process


def _kill_tree(root: int) -> None:
    """Kill a process and its descendants: probes that time out would pile up in their container."""
    found = [root]
    for pid in found:
        with contextlib.suppress(OSError):
            for children in Path(f"/proc/{pid}/task").glob("*/children"):
                found.extend(map(int, children.read_text().split()[: MAX_KILLED - len(found)]))
    for pid in reversed(found):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
