"""Confines a program to one directory, although it needs root's access to the files in that directory.

restic opens files by name. A pod can replace a directory with a symbolic link during a backup, and a forged
snapshot can do the same during a restore. In the sandbox, such a link reaches only read-only programs.
"""

import contextlib
import fcntl
import os
import socket
import struct
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from edgekube.lib.filesystem import mounts
from edgekube.lib.libc import libc
from edgekube.lib.process.namespaces import Namespace, in_thread, unshare

DATA = "/data"
"""The path of the directory in the sandbox."""
MEMORY_BYTES = 128 << 20
"""The limit for all other files that the program writes. They stay in memory, which spares the SD card."""
PROGRAM_DIRECTORIES = ("usr", "bin", "lib", "lib64")
SIOCSIFFLAGS = 0x8914
IFF_UP = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Sandbox:
    """A root directory and a network namespace. Only descriptors keep them, so a crash leaves no mount."""

    root: int
    network: int
    listener: socket.socket
    """A TCP socket on the sandbox's loopback interface, which no other process can reach."""
    resources: contextlib.ExitStack

    def entry(self) -> Callable[[], None]:
        """Return a `preexec_fn` that moves a child process into the sandbox."""
        setns = libc().setns

        def enter() -> None:
            if setns(self.network, Namespace.NET.value):
                raise OSError
            os.fchdir(self.root)
            os.chroot(".")

        return enter

    def close(self) -> None:
        """Release the mounts and the memory."""
        self.resources.close()


def open_sandbox(directory: Path, *, is_writable: bool) -> Sandbox:
    """Create a sandbox in which `directory` is DATA. This function blocks, and can raise OSError."""
    return in_thread(lambda: _build(directory, is_writable=is_writable))


def _build(directory: Path, *, is_writable: bool) -> Sandbox:
    with contextlib.ExitStack() as resources:

        def hold(path: Path | str) -> int:
            descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            resources.callback(os.close, descriptor)
            return descriptor

        unshare(Namespace.MOUNT)
        mounts.make_rslave(Path("/"))
        hold("/proc/thread-self/ns/mnt")
        data = hold(directory)
        # Any existing directory can be the mount point, because only this thread sees the mount.
        root = Path("/proc/tty")
        mounts.mount_tmpfs(root, size=MEMORY_BYTES, executable=False)
        for name in PROGRAM_DIRECTORIES:
            if Path("/", name).is_dir():
                _bind(hold(Path("/", name)), root / name, flags=mounts.MS_RDONLY)
        _bind(data, root / Path(DATA).name, flags=mounts.MS_NOEXEC | (0 if is_writable else mounts.MS_RDONLY))

        unshare(Namespace.NET)
        listener = resources.enter_context(socket.socket())
        fcntl.ioctl(listener, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        listener.settimeout(0)
        network = hold("/proc/thread-self/ns/net")
        return Sandbox(root=hold(root), network=network, listener=listener, resources=resources.pop_all())


def _bind(source: int, target: Path, *, flags: int) -> None:
    mounts.mount_bind(source, target, propagation="private")
    mounts.set_bind_flags(target, flags | mounts.MS_NOSUID | mounts.MS_NODEV)
