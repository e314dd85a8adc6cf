"""
Exec sessions by the OCI runtime itself, as CRI-O has them.

For an exec of its own podman reads the running container's /etc/passwd again, as root: by then the pod may have put
a named pipe there, or a line that makes its user root.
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

from edgekube.runtime.base import RuntimeUnavailable
from edgekube.runtime.podman.exec.oci_exec import DRAIN_SECONDS, OciExecutor, ProcessWatcher

STDOUT = 1
STDERR = 2
PIECE = 32768
PIPE_BYTES = 256 << 10
MAX_SIZE = 0xFFFF
"""Rows or columns of a terminal."""


class OciSession:
    """A process in a container. It is read only when somebody asks, so that a slow reader slows it down."""

    def __init__(self) -> None:
        self._process = ProcessWatcher()
        self._transport: asyncio.SubprocessTransport | None = None
        self._outputs: dict[int, int] = {}
        """Channels by descriptor."""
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
        """Start the process; `run` is a folder for sockets. Raises ContainerNotFound, RuntimeUnavailable."""
        # crun hands the terminal out; runc does so only if it need not wait, and relays otherwise.
        self._tty = tty
        self._relayed = tty and not executor.is_crun
        try:
            with contextlib.ExitStack() as theirs:
                console = _console(theirs, run) if tty and not self._relayed else None
                self._transport = await executor.spawn(
                    container,
                    command,
                    watcher=self._process,
                    tty=tty,
                    stdio=self._terminal(theirs) if self._relayed else self._pipes(theirs),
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
        """Write; no error if the process no longer reads."""
        if not data and not self._tty:
            self._close_input()
        while data and self._input is not None and not self._process.exited.is_set():
            try:
                data = data[os.write(self._input, data) :]
            except BlockingIOError:
                await self._ready(writing=(self._input,))
            except OSError:
                return

    async def read(self) -> tuple[int, bytes] | None:
        """Read; the output ends with the process, whatever it has left in the background."""
        while self._outputs:
            had_exited = self._process.exited.is_set()
            await self._ready(reading=tuple(self._outputs))
            for descriptor in tuple(self._outputs):
                try:
                    data = os.read(descriptor, PIECE)
                except BlockingIOError:
                    continue
                except OSError:
                    data = b""  # A terminal ends with EIO.
                channel = self._outputs.pop(descriptor)
                if data:
                    self._outputs[descriptor] = channel  # Last in turn.
                    return channel, data
                os.close(descriptor)
            if had_exited:
                self._close_outputs()
        return None

    async def resize(self, width: int, height: int) -> None:
        """Set the terminal's size."""
        if self._tty and self._input is not None and self._transport is not None:
            size = struct.pack("4H", height & MAX_SIZE, width & MAX_SIZE, 0, 0)
            with contextlib.suppress(OSError):
                fcntl.ioctl(self._input, termios.TIOCSWINSZ, size)
                if self._relayed and not self._process.exited.is_set():
                    os.killpg(self._transport.get_pid(), signal.SIGWINCH)

    async def wait(self) -> int:
        """Return the exit code; unread output is dropped."""
        while await self.read() is not None:
            pass
        await self._process.exited.wait()
        assert self._transport is not None
        code = self._transport.get_returncode() or 0
        return code if code >= 0 else 128 - code

    async def close(self) -> None:
        """Close the streams; the process runs on, unless that ends it."""
        for wait in tuple(self._waits):
            wait.close()
        self._close_input()
        self._close_outputs()
        if self._transport is not None:
            self._transport.close()

    def _pipes(self, theirs: contextlib.ExitStack) -> list[int]:
        """Return the process's ends. Not sockets, which cannot be opened as /dev/stdout."""
        far, self._input = os.pipe()
        theirs.callback(os.close, far)
        os.set_blocking(self._input, False)
        ends = [far]
        for channel in (STDOUT, STDOUT if self._tty else STDERR):
            near, far = os.pipe()
            theirs.callback(os.close, far)
            os.set_blocking(near, False)
            self._outputs[near] = channel
            ends.append(far)
        for end in ends[:2]:
            fcntl.fcntl(end, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
        return ends

    def _terminal(self, theirs: contextlib.ExitStack) -> list[int]:
        near, far = os.openpty()
        theirs.callback(os.close, far)
        self._use_terminal(near)
        return [far] * 3

    def _use_terminal(self, descriptor: int) -> None:
        os.set_inheritable(descriptor, False)  # noqa: FBT003 - positional only
        os.set_blocking(descriptor, False)
        self._outputs[descriptor] = STDOUT
        self._input = os.dup(descriptor)

    async def _receive_terminal(self, console: socket.socket) -> None:
        """Take the container's terminal; a runtime that ends without one has said why on its pipes."""
        await self._ready(reading=(console.fileno(),))
        with contextlib.suppress(BlockingIOError), console.accept()[0] as connection:
            connection.settimeout(0)
            await self._ready(reading=(connection.fileno(),))
            for descriptor in socket.recv_fds(connection, PIECE, 1)[1]:
                self._use_terminal(descriptor)

    async def _ready(self, *, reading: Collection[int] = (), writing: Collection[int] = ()) -> None:
        """Return when a descriptor is ready, the session is closed, or the process ends; soon, if it has."""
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
    """Return a listening socket to which the runtime sends the terminal."""
    folder = stack.enter_context(tempfile.TemporaryDirectory(dir=run, prefix=""))
    listener = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
    listener.bind(f"{folder}/c")
    listener.listen(1)
    return listener
