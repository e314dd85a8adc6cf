"""
TCP keepalive (tcp(7)): the kernel ends a connection whose peer fell silent.

Unlike MQTT's pings, probes carry no payload, are repeated when one is lost, and are answered by the peer's kernel
however busy its program is.
"""

import contextlib
import ctypes
import errno
import os
import socket
from collections.abc import Iterator
from pathlib import Path

SYS_PIDFD_GETFD = 438
"""The same on ARM and x86; glibc has a function for it from 2.36 on only."""
PROBING_SECONDS = 6
"""A probe a second is sent for so long before a connection is given up: a shorter outage ends none."""


def socket_options(silence_seconds: int) -> tuple[tuple[int, int, int], ...]:
    """Return arguments of setsockopt(2) that end a connection after so long without an answer, to probes or to data."""
    return (
        (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
        (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, max(silence_seconds - PROBING_SECONDS, 1)),
        (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1),
        (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, silence_seconds * 1000),
    )


def enable_in_child(pid: int, port: int, *, silence_seconds: int) -> None:
    """
    Set `socket_options` on a child's sockets of a local port; what it accepts later inherits them.

    For programs without such a setting. Raises OSError: pidfd_getfd(2) needs Linux 5.6, and may be forbidden.
    """
    for sock in _sockets_of(pid):
        is_tcp = sock.family in {socket.AF_INET, socket.AF_INET6} and sock.type == socket.SOCK_STREAM
        if is_tcp and sock.getsockname()[1] == port:
            for option in socket_options(silence_seconds):
                sock.setsockopt(*option)


def _sockets_of(pid: int) -> Iterator[socket.socket]:
    """Yield copies of a process's sockets, each open until the next is asked for."""
    libc = ctypes.CDLL(None, use_errno=True)
    with contextlib.ExitStack() as stack:
        process = os.pidfd_open(pid)
        stack.callback(os.close, process)
        for entry in Path(f"/proc/{pid}/fd").iterdir():
            copy = libc.syscall(SYS_PIDFD_GETFD, process, int(entry.name), 0)
            if copy < 0:
                if (code := ctypes.get_errno()) == errno.EBADF:
                    continue  # Closed meanwhile.
                raise OSError(code, f"pidfd_getfd: {os.strerror(code)}")
            try:
                sock = socket.socket(fileno=copy)
            except OSError:
                os.close(copy)
                continue
            with sock:
                yield sock
