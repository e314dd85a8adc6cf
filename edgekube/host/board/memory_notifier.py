"""Wait for memory notifications from the kernel.

Polling alone is too slow, because a program can allocate hundreds of megabytes between two polls. Two
mechanisms are used where available. Cgroup v1 signals an eventfd when total usage crosses a threshold
(memory.txt, section 9). Pressure stall information, on v1 and v2, reports tasks that wait for memory
(psi.txt). If the kernel has neither, callers must poll.
"""

import asyncio
import os
import select
from contextlib import ExitStack, suppress

from edgekube.host.board.system_files import SystemFiles

USAGE = "/sys/fs/cgroup/memory"
PRESSURE = "/proc/pressure/memory"
PSI_TRIGGERS = (b"some 50000 500000\0", b"some 150000 2000000\0")
"""The triggers to try, as stall time and window in microseconds.

Without CAP_SYS_RESOURCE, the kernel accepts only windows that are multiples of two seconds.
"""


async def wait_for_memory_growth(files: SystemFiles, size: int) -> None:
    """Wait until memory usage grows by `size` bytes, or until tasks stall on memory."""
    loop = asyncio.get_running_loop()
    signaled = asyncio.Event()
    with ExitStack() as cleanup:
        for subscribe in (_usage_threshold, _pressure_trigger):
            with suppress(OSError, ValueError):
                descriptor = subscribe(files, size, cleanup)
                loop.add_reader(descriptor, signaled.set)
                cleanup.callback(loop.remove_reader, descriptor)
        await signaled.wait()


def _usage_threshold(files: SystemFiles, size: int, cleanup: ExitStack) -> int:
    """Return an eventfd that cgroup v1 signals when memory usage has grown by `size` bytes."""
    folder = files.path(USAGE)
    usage = os.open(folder / "memory.usage_in_bytes", os.O_RDONLY | os.O_CLOEXEC)
    cleanup.callback(os.close, usage)
    eventfd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
    cleanup.callback(os.close, eventfd)
    used = int(os.pread(usage, 32, 0))
    (folder / "cgroup.event_control").write_text(f"{eventfd} {usage} {used + size}")
    return eventfd


def _pressure_trigger(files: SystemFiles, _size: int, cleanup: ExitStack) -> int:
    """Return a file descriptor that becomes readable when processes stall waiting for memory.

    It is an epoll descriptor, because asyncio cannot wait for POLLPRI directly.
    """
    pressure = os.open(files.path(PRESSURE), os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    cleanup.callback(os.close, pressure)
    for trigger in PSI_TRIGGERS:
        try:
            os.write(pressure, trigger)
            break
        except OSError:
            if trigger == PSI_TRIGGERS[-1]:
                raise
    poll = select.epoll()
    cleanup.callback(poll.close)
    poll.register(pressure, select.EPOLLPRI)
    return poll.fileno()
