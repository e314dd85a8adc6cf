"""Creates, enters and removes named network namespaces, in the same way as `ip netns`.

The module calls unshare(2), setns(2) and mount(2) directly. It enters a namespace only in a temporary thread,
so no thread ever has to switch back to its original namespace.
"""

import asyncio
import ctypes
import os
import socket
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TypeVar

from edgekube.lib.filesystem.mounts import MNT_DETACH, MS_BIND, make_rshared
from edgekube.lib.net.hosts import socket_family
from edgekube.network.base import NetworkError

T = TypeVar("T")

_CLONE_NEWNET = 0x40000000
_SELF = "/proc/thread-self/ns/net"


def create(path: Path) -> None:
    """Create a network namespace and mount it at `path`, unless one is already mounted there."""
    if exists(path):
        return
    try:
        # A shared mount lets a later unmount propagate to other mount namespaces. ip-netns(8) does the same.
        make_rshared(path.parent)
    except OSError as error:
        raise NetworkError(f"cannot make {path.parent} a shared mount: {error}") from error
    path.touch(mode=0o444)

    def unshare_and_mount() -> None:
        _call("unshare", _CLONE_NEWNET)
        _call("mount", _SELF.encode(), bytes(path), b"none", MS_BIND, None)

    in_thread(unshare_and_mount)


def remove(path: Path) -> None:
    """Unmount and delete a namespace file. The namespace exists until its last process exits."""
    if exists(path):
        _call("umount2", bytes(path), MNT_DETACH)
    path.unlink(missing_ok=True)


def exists(path: Path) -> bool:
    """Return whether a namespace is mounted at `path`. An empty mount point does not count."""
    try:
        return path.stat().st_dev == Path("/proc/self/ns/net").stat().st_dev
    except OSError:
        return False


def run_inside(path: Path, work: Callable[[], T]) -> T:
    """Call `work` in the network namespace at `path` and return its result.

    Sockets that `work` opens stay in that namespace.
    """

    def work_inside() -> T:
        enter(path)
        return work()

    return in_thread(work_inside)


async def connect_in(
    namespace: str, host: str, port: int
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Open a TCP connection from inside a network namespace.

    Args:
        namespace: The path of the namespace, or "" for the namespace of this process.
        host: The IP address to connect to.
        port: The TCP port to connect to.

    Raises:
        OSError: The namespace cannot be entered, or the connection failed.
    """
    if not namespace:
        return await asyncio.open_connection(host, port)
    try:
        sock = await asyncio.to_thread(
            run_inside, Path(namespace), partial(socket.socket, socket_family(host))
        )
    except NetworkError as error:
        raise OSError(f"cannot enter the network namespace {namespace}: {error}") from error
    try:
        sock.settimeout(0)
        await asyncio.get_running_loop().sock_connect(sock, (host, port))
        return await asyncio.open_connection(sock=sock)
    except BaseException:
        sock.close()
        raise


def enter(path: Path) -> None:
    """Move the calling thread into the network namespace at `path`."""
    with path.open("rb") as file:
        _call("setns", file.fileno(), _CLONE_NEWNET)


def in_thread(work: Callable[[], T]) -> T:
    """Call `work` in a new thread, and return its result or raise its exception.

    The new thread inherits the caller's network namespace.
    """
    results: list[T] = []
    failures: list[BaseException] = []

    def run() -> None:
        try:
            results.append(work())
        except BaseException as error:  # noqa: BLE001 - the waiting thread raises it again
            failures.append(error)

    thread = threading.Thread(target=run, name="netns")
    thread.start()
    thread.join()
    if failures:
        raise failures[0]
    return results[0]


def _call(name: str, *arguments: bytes | int | None) -> None:
    """Call the libc function `name`, and raise NetworkError if it fails."""
    # mount(2) takes its flags as an unsigned long, although the values used here would fit in an int.
    libc = ctypes.CDLL(None, use_errno=True)
    values = [
        ctypes.c_ulong(item) if name == "mount" and isinstance(item, int) else item for item in arguments
    ]
    if getattr(libc, name)(*values) != 0:
        number = ctypes.get_errno()
        raise NetworkError(f"{name}: {os.strerror(number)}") from OSError(number, os.strerror(number))
