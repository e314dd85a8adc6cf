"""
ExecSync by the OCI runtime itself (`crun exec`), as CRI-O does it: for probes, which run every few seconds.

An exec of podman's starts a monitor and a second podman, and syncs its database to the flash several times
(tests/bench/exec_probe.py). Here the command gets the `process` of the container's own configuration: its user,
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


class _OutputCollector(asyncio.SubprocessProtocol):
    def __init__(self) -> None:
        self.output = bytearray()
        self.exited, self.closed = asyncio.Event(), asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.SubprocessTransport", transport)

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        self.output += data[: EXEC_OUTPUT_BYTES - len(self.output)]
        pipe = cast("asyncio.ReadTransport", self._transport.get_pipe_transport(fd))
        if len(self.output) >= EXEC_OUTPUT_BYTES and not pipe.is_closing():
            pipe.pause_reading()
            asyncio.get_running_loop().call_later(DISCARD_SECONDS, _resume, pipe)

    def process_exited(self) -> None:
        self.exited.set()

    def connection_lost(self, _error: Exception | None) -> None:
        self.closed.set()


def _resume(pipe: asyncio.ReadTransport) -> None:
    if not pipe.is_closing():
        pipe.resume_reading()


class OciExecutor:
    """Runs commands in the containers of podman's `storage` folder; `runtime` is the command line of crun or runc."""

    def __init__(self, runtime: Sequence[str], storage: Path) -> None:
        self._runtime, self._bundles = tuple(runtime), storage / "overlay-containers"

    async def exec_sync(self, container: str, command: Sequence[str]) -> ExecResult:
        """Run a command to its end, or kill it when cancelled; raises ContainerNotFound, RuntimeUnavailable."""
        try:
            transport, collector = await self._start(container, command)
        except (OSError, msgspec.DecodeError) as error:
            raise RuntimeUnavailable(f"cannot run a command in container {container}: {error}") from error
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

    async def _start(
        self, container: str, command: Sequence[str]
    ) -> tuple[asyncio.SubprocessTransport, _OutputCollector]:
        try:
            text = (self._bundles / container / "userdata" / "config.json").read_bytes()
        except FileNotFoundError as error:
            raise ContainerNotFound(container) from error
        process = msgspec.json.decode(text, type=_Configuration).process
        # In memory: the environment may hold Secrets.
        with os.fdopen(os.memfd_create("process.json"), "wb") as file:
            file.write(msgspec.json.encode({**process, "args": command, "terminal": False}))
            file.flush()
            transport, collector = await asyncio.get_running_loop().subprocess_exec(
                _OutputCollector, *WITH_OOM_SCORE, str(process.get("oomScoreAdj", 0)),
                *self._runtime, "exec", "--process", f"/proc/self/fd/{file.fileno()}", container,
                stderr=subprocess.STDOUT, pass_fds=(file.fileno(),), cwd="/", start_new_session=True,
                env={"PATH": os.environ.get("PATH", os.defpath)},
            )  # fmt: skip
        # An empty pipe, not the machine's /dev/null: runtimes give stdin to the container's user.
        if (stdin := transport.get_pipe_transport(0)) is not None:
            stdin.close()
        return transport, collector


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
