"""Runs interactive exec sessions by calling the OCI runtime directly, as CRI-O does.

An exec through podman is unsafe, because podman reads the running container's /etc/passwd again as root. By
then the pod may have replaced the file with a named pipe, or added a line that maps its user to root.
"""

import asyncio
import contextlib
import fcntl
import os
import signal
import socket
import struct
import tempfile
import termios
from collections.abc import Collection, Sequence
from pathlib import Path

from edgekube.host.runtime.base import RuntimeUnavailable
from edgekube.host.runtime.podman.exec.oci_exec import DRAIN_SECONDS, OciExecutor, ProcessWatcher

STDOUT = 1
STDERR = 2
CHUNK_BYTES = 32768
PIPE_BYTES = 256 << 10
MAX_TERMINAL_SIZE = 0xFFFF
"""The maximum number of rows or columns of a terminal."""


class OciSession:
    """A process in a container. Output is read only on demand, so a slow reader applies backpressure."""

    def __init__(self) -> None:
        self._process = ProcessWatcher()
        self._transport: asyncio.SubprocessTransport | None = None
        self._outputs: dict[int, int] = {}
        """The channel number of each output descriptor."""
        self._input: int | None = None
        self._tty = self._relayed = False
        self._waits: set[contextlib.ExitStack] = set()

    async def start(
        self,
        executor: OciExecutor,
        container: str,
        *,
        command: Sequence[str],
        stdin: bool,
        tty: bool,
        run: Path,
    ) -> None:
        """Start the process.

        Args:
            container: The full container ID.
            stdin: Whether the caller will write to the process's stdin.
            tty: Whether to allocate a terminal.
            run: A directory in which temporary sockets can be created.

        Raises:
            ContainerNotFound: The container does not exist.
            RuntimeUnavailable: The OCI runtime could not be started.
        """
        # crun passes the terminal's descriptor to the caller. runc does that only in detached mode, and
        # otherwise relays the data.
        self._tty = tty
        self._relayed = tty and Path(executor.handlers.program_of(container)).name != "crun"
        try:
            with contextlib.ExitStack() as child_resources:
                console = _console(child_resources, run) if tty and not self._relayed else None
                self._transport = await executor.spawn(
                    container,
                    command,
                    watcher=self._process,
                    tty=tty,
                    stdio=self._terminal(child_resources) if self._relayed else self._pipes(child_resources),
                    flags=("--console-socket", console.getsockname()) if console else (),
                )
                if console or not (stdin or tty):
                    self._close_input()
                if console:
                    await self._receive_terminal(console)
        except BaseException as error:
            await self.close()
            if isinstance(error, OSError):
                raise RuntimeUnavailable(f"cannot run a command in container {container}: {error}") from error
            raise

    async def write(self, data: bytes) -> None:
        """Write to the process's stdin. It is not an error if the process has stopped reading."""
        if not data and not self._tty:
            self._close_input()
        while data and self._input is not None and not self._process.exited.is_set():
            try:
                data = data[os.write(self._input, data) :]
            except BlockingIOError:
                await self._wait_until_ready(writing=(self._input,))
            except OSError:
                return

    async def read(self) -> tuple[int, bytes] | None:
        """Return the next (channel, data) chunk, or None when the output has ended.

        The output ends when the process exits, even if it leaves background processes running.
        """
        while self._outputs:
            had_exited = self._process.exited.is_set()
            await self._wait_until_ready(reading=tuple(self._outputs))
            for descriptor in tuple(self._outputs):
                try:
                    data = os.read(descriptor, CHUNK_BYTES)
                except BlockingIOError:
                    continue
                except OSError:
                    data = b""  # A terminal signals the end with EIO.
                channel = self._outputs.pop(descriptor)
                if data:
                    self._outputs[descriptor] = channel  # Move it to the end, for fairness.
                    return channel, data
                os.close(descriptor)
            if had_exited:
                self._close_outputs()
        return None

    async def resize(self, width: int, height: int) -> None:
        """Set the terminal's size."""
        if self._tty and self._input is not None and self._transport is not None:
            size = struct.pack("4H", height & MAX_TERMINAL_SIZE, width & MAX_TERMINAL_SIZE, 0, 0)
            with contextlib.suppress(OSError):
                fcntl.ioctl(self._input, termios.TIOCSWINSZ, size)
                if self._relayed and not self._process.exited.is_set():
                    os.killpg(self._transport.get_pid(), signal.SIGWINCH)

    async def wait(self) -> int:
        """Wait for the process to exit and return its exit code. Unread output is discarded."""
        while await self.read() is not None:
            pass
        await self._process.exited.wait()
        assert self._transport is not None
        code = self._transport.get_returncode() or 0
        return code if code >= 0 else 128 - code

    async def close(self) -> None:
        """Close the streams. The process keeps running unless the closed streams cause it to exit."""
        for wait in tuple(self._waits):
            wait.close()
        self._close_input()
        self._close_outputs()
        if self._transport is not None:
            self._transport.close()

    def _pipes(self, child_resources: contextlib.ExitStack) -> list[int]:
        """Create the stdio pipes and return the child's ends.

        Sockets are not used, because a socket cannot be opened through /dev/stdout.
        """
        child_end, self._input = os.pipe()
        child_resources.callback(os.close, child_end)
        os.set_blocking(self._input, False)
        ends = [child_end]
        for channel in (STDOUT, STDOUT if self._tty else STDERR):
            parent_end, child_end = os.pipe()
            child_resources.callback(os.close, child_end)
            os.set_blocking(parent_end, False)
            self._outputs[parent_end] = channel
            ends.append(child_end)
        for end in ends[:2]:
            fcntl.fcntl(end, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
        return ends

    def _terminal(self, child_resources: contextlib.ExitStack) -> list[int]:
        parent_end, child_end = os.openpty()
        child_resources.callback(os.close, child_end)
        self._use_terminal(parent_end)
        return [child_end] * 3

    def _use_terminal(self, descriptor: int) -> None:
        os.set_inheritable(descriptor, False)  # noqa: FBT003 - positional only
        os.set_blocking(descriptor, False)
        self._outputs[descriptor] = STDOUT
        self._input = os.dup(descriptor)

    async def _receive_terminal(self, console: socket.socket) -> None:
        """Receive the terminal's file descriptor from the OCI runtime.

        If the runtime exits without sending it, the runtime's error message is in its output pipes.
        """
        await self._wait_until_ready(reading=(console.fileno(),))
        with contextlib.suppress(BlockingIOError), console.accept()[0] as connection:
            connection.settimeout(0)
            await self._wait_until_ready(reading=(connection.fileno(),))
            for descriptor in socket.recv_fds(connection, CHUNK_BYTES, 1)[1]:
                self._use_terminal(descriptor)

    async def _wait_until_ready(
        self, *, reading: Collection[int] = (), writing: Collection[int] = ()
    ) -> None:
        """Wait until a descriptor is ready, the session is closed or the process exits.

        If the process has already exited, wait for at most DRAIN_SECONDS.
        """
        loop = asyncio.get_running_loop()
        woken = asyncio.Event()
        with contextlib.ExitStack() as wait:
            self._waits.add(wait)
            wait.callback(self._waits.discard, wait)
            wait.callback(woken.set)
            for descriptor in reading:
                loop.add_reader(descriptor, woken.set)
                wait.callback(loop.remove_reader, descriptor)
            for descriptor in writing:
                loop.add_writer(descriptor, woken.set)
                wait.callback(loop.remove_writer, descriptor)
            if self._process.exited.is_set():
                wait.callback(loop.call_later(DRAIN_SECONDS, woken.set).cancel)
            self._process.waiters.add(woken)
            wait.callback(self._process.waiters.discard, woken)
            await woken.wait()

    def _close_input(self) -> None:
        if self._input is not None:
            os.close(self._input)
            self._input = None

    def _close_outputs(self) -> None:
        while self._outputs:
            os.close(self._outputs.popitem()[0])


def _console(stack: contextlib.ExitStack, run: Path) -> socket.socket:
    """Return a listening Unix socket to which the OCI runtime sends the terminal's descriptor."""
    folder = stack.enter_context(tempfile.TemporaryDirectory(dir=run, prefix=""))
    listener = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
    listener.bind(f"{folder}/c")
    listener.listen(1)
    return listener
