"""Creates, enters and removes named network namespaces, in the same way as `ip netns`.

The system calls are in `edgekube.lib.process.namespaces`.
"""

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, TypeVar

from edgekube.host.network.base import NetworkError
from edgekube.lib.aio import open_in_thread
from edgekube.lib.filesystem.mounts import make_rshared, unmount_file
from edgekube.lib.net.hosts import socket_family
from edgekube.lib.process.namespaces import (
    Namespace,
    create_namespace,
    enter_namespace,
    in_thread,
    is_namespace,
    mount_namespace,
)

T = TypeVar("T")


def create(path: Path) -> None:
    """Create a network namespace and mount it at `path`, unless one is already mounted there."""
    if is_namespace(path):
        return
    try:
        # A shared mount lets a later unmount propagate to other mount namespaces. ip-netns(8) does the same.
        make_rshared(path.parent)
    except OSError as error:
        raise NetworkError(f"cannot make {path.parent} a shared mount: {error}") from error
    try:
        create_namespace(path, Namespace.NET)
    except OSError as error:
        raise NetworkError(f"cannot create the network namespace {path}: {error}") from error


def hold(path: Path) -> BinaryIO:
    """Return an open file that keeps the namespace at `path` alive, but does not keep the mount busy."""
    return run_inside(path, lambda: Path("/proc/thread-self/ns/net").open("rb", buffering=0))


def mount_again(path: Path, source: Path) -> None:
    """Mount an existing network namespace at `path`. `source` is a link to it in /proc.

    Raises:
        OSError: The link no longer exists, or the namespace cannot be mounted.
    """
    make_rshared(path.parent)
    mount_namespace(source, path)


def one_process_of_each() -> list[int]:
    """Return the ID of one process in each network namespace that has processes."""
    found = {}
    for link in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            found[(link / "ns/net").readlink()] = int(link.name)
    return list(found.values())


def remove(path: Path) -> None:
    """Unmount and delete a namespace file. The namespace exists until its last process exits."""
    if is_namespace(path):
        try:
            unmount_file(path)
        except OSError as error:
            raise NetworkError(f"cannot remove the network namespace {path}: {error}") from error
    path.unlink(missing_ok=True)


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
        sock = await open_in_thread(
            lambda: run_inside(Path(namespace), partial(socket.socket, socket_family(host)))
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
    try:
        enter_namespace(path, Namespace.NET)
    except FileNotFoundError:
        raise
    except OSError as error:
        raise NetworkError(str(error)) from error
