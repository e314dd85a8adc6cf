"""Configures TCP keepalive (tcp(7)), so that the kernel closes connections to dead peers.

Unlike MQTT pings, keepalive probes have no payload and are repeated if one is lost. The peer's kernel answers
them even when the peer's program is busy.
"""

import contextlib
import ctypes
import errno
import os
import socket
import struct
from collections.abc import Iterator

from edgekube.lib.libc import libc, pidfd_open

SYS_PIDFD_GETFD = 438
"""The system call number on both ARM and x86. glibc has a wrapper only from version 2.36."""
PROBING_SECONDS = 6
"""A connection is closed after this many seconds of unanswered keepalive probes, sent once per second."""
TCP_INFO = struct.Struct("BxBB48xII")
"""The needed fields of `struct tcp_info`.

They are the state, retransmits, probes, and the milliseconds since the last data and the last ACK arrived.
"""
ESTABLISHED = 1


def socket_options(silence_seconds: int) -> tuple[tuple[int, int, int], ...]:
    """Return setsockopt(2) arguments that close a connection whose peer stops responding.

    The connection is closed after `silence_seconds` without an acknowledgment of probes or data.
    """
    return (
        (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
        (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, max(silence_seconds - PROBING_SECONDS, 1)),
        (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1),
        (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, silence_seconds * 1000),
    )


def enable_in_child(pid: int, port: int, *, silence_seconds: int) -> None:
    """Enable keepalive on the sockets of a child process that has no setting for it.

    Connections that the process accepts later inherit the options.

    Args:
        pid: The process ID of the child.
        port: The local TCP port whose sockets are changed.
        silence_seconds: How long a peer may be unresponsive before its connection is closed.

    Raises:
        OSError: pidfd_getfd(2) is forbidden, or the kernel is older than Linux 5.6.
    """
    for sock in _sockets_at(pid, port):
        for option in socket_options(silence_seconds):
            sock.setsockopt(*option)


def review_in_child(pid: int, port: int, *, silence_seconds: int, quiet_seconds: float) -> float:
    """Close the TCP connections of a child process whose peers have stopped responding.

    Only connections that `enable_in_child` configured are checked. TCP keepalive alone is not enough, because
    the kernel restarts its timeout when new data is sent to an unresponsive peer.

    Args:
        pid: The process ID of the child.
        port: The local TCP port whose sockets are checked.
        silence_seconds: How long a peer may be unresponsive before its connection is closed.
        quiet_seconds: If a peer answers keepalive probes but sends no data for this long, keepalive is turned
            off and the child's own timeout applies.

    Returns:
        The number of seconds until the next check.

    Raises:
        OSError: The sockets of the process cannot be inspected.
    """
    wait = float(PROBING_SECONDS)
    for sock in _sockets_at(pid, port):
        state, retransmits, probes, data_ms, ack_ms = parse_tcp_info(
            sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO.size)
        )
        if state != ESTABLISHED or not sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE):
            continue
        remaining = silence_seconds - min(data_ms, ack_ms) / 1000
        is_unanswered = retransmits or probes
        if is_unanswered and remaining <= 0:
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
        elif not is_unanswered and data_ms / 1000 >= quiet_seconds:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 0)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)
        else:
            wait = min(wait, remaining)
    return max(wait, 1.0)


def parse_tcp_info(data: bytes) -> tuple[int, ...]:
    """Unpack the fields of TCP_INFO. Raise OSError if it is truncated, as it is under qemu-user."""
    if len(data) < TCP_INFO.size:
        raise OSError(
            errno.ENOPROTOOPT, f"TCP_INFO is truncated: expected {TCP_INFO.size} bytes, got {len(data)}"
        )
    return TCP_INFO.unpack(data)


def _sockets_at(pid: int, port: int) -> Iterator[socket.SocketType]:
    for sock in _sockets_of(pid):
        is_tcp = sock.family in {socket.AF_INET, socket.AF_INET6} and sock.type == socket.SOCK_STREAM
        if is_tcp and sock.getsockname()[1] == port:
            yield sock


def _sockets_of(pid: int) -> Iterator[socket.SocketType]:
    """Yield duplicates of a process's sockets. Each is closed when the next one is requested."""
    with contextlib.ExitStack() as stack:
        process = pidfd_open(pid)
        stack.callback(os.close, process)
        for entry in os.listdir(f"/proc/{pid}/fd"):  # noqa: PTH208 - Path objects are too slow here
            copy = libc().syscall(SYS_PIDFD_GETFD, process, int(entry), 0)
            if copy < 0:
                if (code := ctypes.get_errno()) == errno.EBADF:
                    continue  # The descriptor was closed in the meantime.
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
