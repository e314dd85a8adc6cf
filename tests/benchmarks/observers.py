"""Observes a simulated machine from the host: its memory, its disk reads and its TLS handshakes."""

import os
import socket
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

from edgekube.host.network.netns import run_inside
from tests.benchmarks.sandboxed_cluster import memory_mib

SAMPLE_SECONDS = 0.05
ETH_P_IP = 0x0800
SO_RCVBUFFORCE = 33
TLS_HANDSHAKE = b"\x16\x03\x03"
SERVER_HELLO = b"\x02"
SESSION_ID_OFFSET = 43
"""The position of the session ID's length in a record with a ServerHello. See RFC 8446, section 4.1.3."""
TLS13_SUITES = {0x1301: "AES-128-GCM", 0x1302: "AES-256-GCM", 0x1303: "ChaCha20"}


@contextmanager
def repeating(work: Callable[[], object], seconds: float) -> Iterator[None]:
    """Call `work` in a thread at this interval during the `with` block. Raise its error at the end."""
    stop = threading.Event()

    def repeat() -> None:
        work()
        while not stop.wait(seconds):
            work()

    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(repeat)
        try:
            yield
        finally:
            stop.set()
        result.result()


def anonymous_memory(init: int) -> Counter[str]:
    """Return the anonymous memory of a machine's programs in MiB, by the name of the program.

    This leaves out nested PID namespaces, such as containers, and the processes that simulate the machine.
    Unlike `comparison.counters.memory`, it is fast enough to find a short peak.

    Args:
        init: The host PID of the machine's first process.
    """
    namespace = Path(f"/proc/{init}/ns/pid").readlink()
    memory = Counter()
    pending = [(pid, "") for pid in _children(init)]
    while pending:
        pid, parent_stack = pending.pop()
        folder = Path(f"/proc/{pid}")
        with suppress(OSError, IndexError):  # The process has exited.
            if (folder / "ns/pid").readlink() != namespace:
                continue
            name, _, rest = (folder / "stat").read_text().partition("(")[2].rpartition(")")
            stack = rest.split()[25]  # This is `startstack` in proc_pid_stat(5).
            pending += [(child, stack) for child in _children(pid)]
            # Between fork and exec, a process has its parent's stack and reports its parent's memory.
            if stack != parent_stack and b"blkio_merger" not in (folder / "cmdline").read_bytes():
                memory[name] += memory_mib(pid, "RssAnon")
    return memory


def _children(pid: int) -> set[int]:
    children = set()
    for thread in os.listdir(f"/proc/{pid}/task"):
        with suppress(OSError):
            children.update(map(int, Path(f"/proc/{pid}/task/{thread}/children").read_text().split()))
    return children


@contextmanager
def memory_samples(init: int) -> Iterator[list[Counter[str]]]:
    """Yield a list that receives the results of `anonymous_memory` during the `with` block."""
    samples = []
    with repeating(lambda: samples.append(anonymous_memory(init)), SAMPLE_SECONDS):
        yield samples


def evict_from_page_cache(file: Path) -> None:
    """Make the next read of a file reach the disk. This has no effect on unsynced data."""
    with file.open("rb") as opened:
        os.posix_fadvise(opened.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def capture_packets(init: int) -> socket.socket:
    """Return a socket that queues the IPv4 packets that a machine receives from now on."""

    def open_socket() -> socket.socket:
        capture = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ETH_P_IP))
        capture.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 16 << 20)
        capture.setblocking(False)
        return capture

    return run_inside(Path(f"/proc/{init}/ns/net"), open_socket)


def next_cipher(capture: socket.socket, port: int) -> str | None:
    """Return the cipher of the next queued TLS 1.3 handshake from this server port, if there is one."""
    with suppress(BlockingIOError):
        while True:
            packet = capture.recv(1 << 16)
            segment = packet[(packet[0] & 0xF) * 4 :]
            if packet[9] == socket.IPPROTO_TCP and int.from_bytes(segment[:2]) == port:
                record = segment[(segment[12] >> 4) * 4 :]
                if record[:3] == TLS_HANDSHAKE and record[5:6] == SERVER_HELLO:
                    start = SESSION_ID_OFFSET + 1 + record[SESSION_ID_OFFSET]
                    return TLS13_SUITES[int.from_bytes(record[start : start + 2])]
    return None
