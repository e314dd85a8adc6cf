"""
Memory notifications from the kernel: a program can take hundreds of megabytes between two polls.

Two sources, whichever exist. Cgroup v1 signals an eventfd when the usage of all groups crosses a
threshold (memory.txt, 9); pressure stall information, on v1 and v2, reports tasks that wait for
memory (psi.txt). On a kernel with neither, callers have to poll.
"""

import asyncio
import os
import select
from contextlib import ExitStack, suppress

from edgekube.board.system_files import SystemFiles

USAGE = "/sys/fs/cgroup/memory"
PRESSURE = "/proc/pressure/memory"
PSI_TRIGGERS = (b"some 50000 500000\0", b"some 150000 2000000\0")
"""µs stalled in a window; without CAP_SYS_RESOURCE the kernel takes only windows of whole two seconds."""


async def wait_for_memory_growth(files: SystemFiles, size: int) -> None:
    """Return when `size` more bytes are in use than now, or tasks stall for want of memory."""
    loop = asyncio.get_running_loop()
    signalled = asyncio.Event()
    with ExitStack() as cleanup:
        for subscribe in (_usage_threshold, _pressure_trigger):
            with suppress(OSError, ValueError):
                descriptor = subscribe(files, size, cleanup)
                loop.add_reader(descriptor, signalled.set)
                cleanup.callback(loop.remove_reader, descriptor)
        await signalled.wait()


def _usage_threshold(files: SystemFiles, size: int, cleanup: ExitStack) -> int:
    """Return an eventfd that cgroup v1 signals."""
    folder = files.path(USAGE)
    usage = os.open(folder / "memory.usage_in_bytes", os.O_RDONLY | os.O_CLOEXEC)
    cleanup.callback(os.close, usage)
    eventfd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
    cleanup.callback(os.close, eventfd)
    used = int(os.pread(usage, 32, 0))
    (folder / "cgroup.event_control").write_text(f"{eventfd} {usage} {used + size}")
    return eventfd


def _pressure_trigger(files: SystemFiles, _size: int, cleanup: ExitStack) -> int:
    """Return a descriptor that is readable when tasks stall: an epoll, since event loops know no POLLPRI."""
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
