"""
Network namespaces by the kernel's own calls (unshare(2), setns(2), mount(2)), as `ip netns` names them.

A namespace is entered by threads that end afterwards, so no thread ever has to find its way back.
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
    """Make a namespace known as `path`; one that is there already is kept."""
    if exists(path):
        return
    try:
        # So that unmounting reaches copies in other mount namespaces, as ip-netns(8) does.
        make_rshared(path.parent)
    except OSError as error:
        raise NetworkError(f"mount: {error}") from error
    path.touch(mode=0o444)

    def born() -> None:
        _call("unshare", _CLONE_NEWNET)
        _call("mount", _SELF.encode(), bytes(path), b"none", MS_BIND, None)

    in_thread(born)


def remove(path: Path) -> None:
    """Forget the name; the namespace goes when the last process in it has gone."""
    if exists(path):
        _call("umount2", bytes(path), MNT_DETACH)
    path.unlink(missing_ok=True)


def exists(path: Path) -> bool:
    """Tell whether a namespace is mounted at `path` (and not only the empty file it is mounted on)."""
    try:
        return path.stat().st_dev == Path("/proc/self/ns/net").stat().st_dev
    except OSError:
        return False


def run_inside(path: Path, work: Callable[[], T]) -> T:
    """Run `work` in the namespace and return its answer; sockets it opens stay in that namespace."""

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
    """Move the calling thread into the namespace."""
    with path.open("rb") as file:
        _call("setns", file.fileno(), _CLONE_NEWNET)


def in_thread(work: Callable[[], T]) -> T:
    """Run `work` in a thread of its own, which inherits the caller's namespace, and return or raise its outcome."""
    answers: list[T] = []
    failures: list[BaseException] = []

    def run() -> None:
        try:
            answers.append(work())
        except BaseException as error:  # noqa: BLE001 - carried over to the waiting thread and raised there
            failures.append(error)

    thread = threading.Thread(target=run, name="netns")
    thread.start()
    thread.join()
    if failures:
        raise failures[0]
    return answers[0]


def _call(name: str, *arguments: bytes | int | None) -> None:
    # Flags are passed as unsigned long where the call wants that; int would do for the values used.
    libc = ctypes.CDLL(None, use_errno=True)
    values = [
        ctypes.c_ulong(item) if name == "mount" and isinstance(item, int) else item for item in arguments
    ]
    if getattr(libc, name)(*values) != 0:
        number = ctypes.get_errno()
        raise NetworkError(f"{name}: {os.strerror(number)}") from OSError(number, os.strerror(number))
