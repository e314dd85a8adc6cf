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
import struct
from collections.abc import Iterator

SYS_PIDFD_GETFD = 438
"""The same on ARM and x86; glibc has a function for it from 2.36 on only."""
PROBING_SECONDS = 6
"""A probe a second is sent for so long before a connection is given up: a shorter outage ends none."""
TCP_INFO = struct.Struct("BxBB48xII")
"""Of struct tcp_info: state, retransmits, probes, and the milliseconds since data and an ACK were received."""
ESTABLISHED = 1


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
    for sock in _sockets_at(pid, port):
        for option in socket_options(silence_seconds):
            sock.setsockopt(*option)


def review_in_child(pid: int, port: int, *, silence_seconds: int, quiet_seconds: float) -> float:
    """
    Review the connections that `enable_in_child` covers; return the seconds until the next review. Raises OSError.

    One that is silent is ended: the kernel would count anew from any data sent into the silence. One whose peer
    answers but has sent no data for `quiet_seconds` is probed no more, and left to the program's own time-out.
    """
    wait = float(PROBING_SECONDS)
    for sock in _sockets_at(pid, port):
        state, retransmits, probes, data_ms, ack_ms = parse_tcp_info(
            sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO.size)
        )
        if state != ESTABLISHED or not sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE):
            continue
        left = silence_seconds - min(data_ms, ack_ms) / 1000
        is_unanswered = retransmits or probes
        if is_unanswered and left <= 0:
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
        elif not is_unanswered and data_ms / 1000 >= quiet_seconds:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 0)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)
        else:
            wait = min(wait, left)
    return max(wait, 1.0)


def parse_tcp_info(data: bytes) -> tuple[int, ...]:
    """Return the fields of TCP_INFO; raises OSError where it is cut short, as qemu-user does."""
    if len(data) < TCP_INFO.size:
        raise OSError(errno.ENOPROTOOPT, f"TCP_INFO has only {len(data)} bytes")
    return TCP_INFO.unpack(data)


def _sockets_at(pid: int, port: int) -> Iterator[socket.SocketType]:
    for sock in _sockets_of(pid):
        is_tcp = sock.family in {socket.AF_INET, socket.AF_INET6} and sock.type == socket.SOCK_STREAM
        if is_tcp and sock.getsockname()[1] == port:
            yield sock


def _sockets_of(pid: int) -> Iterator[socket.SocketType]:
    """Yield copies of a process's sockets, each open until the next is asked for."""
    libc = ctypes.CDLL(None, use_errno=True)
    with contextlib.ExitStack() as stack:
        process = os.pidfd_open(pid)
        stack.callback(os.close, process)
        for entry in os.listdir(f"/proc/{pid}/fd"):  # noqa: PTH208 - a Path costs more than the calls below
            copy = libc.syscall(SYS_PIDFD_GETFD, process, int(entry), 0)
            if copy < 0:
                if (code := ctypes.get_errno()) == errno.EBADF:
                    continue  # Closed meanwhile.
                raise OSError(code, f"pidfd_getfd: {os.strerror(code)}")
            try:
                sock = socket.SocketType(fileno=copy)
            except OSError:
                os.close(copy)
                continue
            try:
                yield sock
            finally:
                sock.close()
