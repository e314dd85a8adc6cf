"""Confines a program to one directory, although it needs root's access to the files in that directory.

restic opens files by name. A pod can replace a directory with a symbolic link during a backup, and a forged
snapshot can do the same during a restore. In the sandbox, such a link reaches only read-only programs.
"""

import asyncio
import contextlib
import fcntl
import os
import socket
import struct
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from edgekube.lib.filesystem import mounts
from edgekube.lib.filesystem.beneath import walk_beneath
from edgekube.lib.libc import libc
from edgekube.lib.process.expendable import join_before_chroot
from edgekube.lib.process.namespaces import Namespace, in_thread, unshare

DATA = "/data"
"""The path of the directory in the sandbox."""
MEMORY_BYTES = 128 << 20
"""The limit for all other files that the program writes. They stay in memory, which spares the SD card."""
PROGRAM_DIRECTORIES = ("usr", "bin", "lib", "lib64")
SEARCH_PATH = "/usr/local/bin:/usr/bin:/bin"
CAPABILITIES = "-all,+chown,+dac_override,+fowner,+fsetid,+mknod,+setfcap"
"""These preserve the owners and modes of files. None of them lets a process leave the sandbox."""
MAX_ERROR_BYTES = 500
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
        """Return a `preexec_fn` that moves a child process into the helpers' cgroup and the sandbox."""
        setns = libc().setns

        def enter() -> None:
            join_before_chroot()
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


def drop_privileges(*, keep: str = "") -> tuple[str, ...]:
    """Return the start of a command that runs a program with CAPABILITIES, and with the one named `keep`."""
    capabilities = f"{CAPABILITIES},+{keep}" if keep else CAPABILITIES
    return (
        "setpriv",
        "--no-new-privs",
        "--pdeathsig=KILL",
        f"--bounding-set={capabilities}",
        "--inh-caps=-all",
    )


async def first_errors(process: asyncio.subprocess.Process) -> str:
    """Wait for a process, and return the start of its error output as one line."""
    assert process.stderr is not None
    kept = b""
    while piece := await process.stderr.read(1 << 16):
        kept = (kept + piece)[:MAX_ERROR_BYTES]
    await process.wait()
    return " ".join(kept.decode(errors="replace").split())


def remove_devices(root: Path) -> None:
    """Delete the device files that a program has unpacked, which could give a pod access to this node."""
    for found in walk_beneath(root):
        if found.about.st_rdev:
            os.unlink(found.name, dir_fd=found.parent)
