"""Creates and enters Linux namespaces that are kept alive by a bind mount instead of a process.

See namespaces(7). A namespace is entered only in a temporary thread, so no thread ever has to switch back to
its original namespace. All functions block briefly.
"""

import ctypes
import os
import socket
import threading
from collections.abc import Callable
from enum import Enum
from pathlib import Path
from typing import TypeVar

from edgekube.lib.filesystem.mounts import MS_BIND
from edgekube.lib.libc import libc

T = TypeVar("T")


class Namespace(Enum):
    """A kind of namespace. The value is its flag for unshare(2) and setns(2)."""

    MOUNT = 0x00020000
    UTS = 0x04000000
    IPC = 0x08000000
    NET = 0x40000000


def create_namespace(path: Path, kind: Namespace, *, hostname: str = "") -> None:
    """Create a namespace and mount it at `path`, unless one is already mounted there.

    Args:
        hostname: The hostname of a new UTS namespace.

    Raises:
        OSError: The namespace cannot be created or mounted.
    """
    if is_namespace(path):
        return

    def unshare_and_mount() -> None:
        unshare(kind)
        if kind is Namespace.UTS:
            socket.sethostname(hostname)
        mount_namespace(Path(f"/proc/thread-self/ns/{kind.name.lower()}"), path)

    in_thread(unshare_and_mount)


def mount_namespace(source: Path, path: Path) -> None:
    """Mount a namespace file from /proc at `path`. Raise OSError if that fails."""
    path.touch(mode=0o444)
    _call("mount", bytes(source), bytes(path), b"none", ctypes.c_ulong(MS_BIND), None)


def unshare(kind: Namespace) -> None:
    """Move the calling thread into a new namespace. Raise OSError if that fails."""
    _call("unshare", kind.value)


def is_namespace(path: Path) -> bool:
    """Return whether a namespace is mounted at `path`. An empty mount point does not count."""
    try:
        return path.stat().st_dev == Path("/proc/self/ns/net").stat().st_dev
    except OSError:
        return False


def enter_namespace(path: Path, kind: Namespace) -> None:
    """Move the calling thread into the namespace at `path`. Raise OSError if that fails."""
    with path.open("rb") as file:
        _call("setns", file.fileno(), kind.value)


def in_thread(work: Callable[[], T]) -> T:
    """Call `work` in a new thread, and return its result or raise its exception.

    The new thread inherits the caller's namespaces.
    """
    results: list[T] = []
    failures: list[BaseException] = []

    def run() -> None:
        try:
            results.append(work())
        except BaseException as error:  # noqa: BLE001 - the waiting thread raises it again
            failures.append(error)

    thread = threading.Thread(target=run, name="namespace")
    thread.start()
    thread.join()
    if failures:
        raise failures.pop()
    return results[0]


def _call(name: str, *arguments: bytes | int | ctypes.c_ulong | None) -> None:
    """Call the libc function `name`, and raise OSError if it fails."""
    if getattr(libc(), name)(*arguments) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{name}: {os.strerror(number)}")
