"""Waits for changes to files. See inotify(7)."""

import asyncio
import errno
import logging
import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from edgekube.lib.libc import check_result, libc

log = logging.getLogger(__name__)

IN_MODIFY = 0x2
IN_ATTRIB = 0x4
IN_MOVED_TO = 0x80
READ_BYTES = 4096
LIMIT_ERRORS = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOSPC})
POLL_SECONDS = 0.25


@contextmanager
def watch_files(*paths: Path) -> Iterator[asyncio.Event]:
    """Yield an event that is set whenever one of the files is written or deleted.

    For a directory, the event is set whenever a file in it is written or replaced. The caller clears the
    event before it reads the files.

    The kernel limits inotify for each user ID, so containers that run as root can exhaust it. The event is
    then set every POLL_SECONDS instead.

    Raises:
        OSError: A path does not exist.
    """
    changed = asyncio.Event()
    with ExitStack() as stack:
        try:
            _watch(paths, changed, stack=stack)
        except OSError as error:
            if error.errno not in LIMIT_ERRORS:
                raise
            log.info("polling %s, because inotify is not available: %s", paths[0], error.strerror)
            stack.enter_context(_poll(changed))
        yield changed


def _watch(paths: Sequence[Path], changed: asyncio.Event, *, stack: ExitStack) -> None:
    loop = asyncio.get_running_loop()
    descriptor = check_result(libc().inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC))
    stack.callback(os.close, descriptor)

    def on_readable() -> None:
        # The content does not matter, so an overflow of the kernel's queue loses nothing.
        os.read(descriptor, READ_BYTES)
        changed.set()

    for path in paths:
        check_result(libc().inotify_add_watch(descriptor, bytes(path), IN_MODIFY | IN_ATTRIB | IN_MOVED_TO))
    loop.add_reader(descriptor, on_readable)
    stack.callback(loop.remove_reader, descriptor)


@contextmanager
def _poll(changed: asyncio.Event) -> Iterator[None]:
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def on_timer() -> None:
        nonlocal timer
        changed.set()
        timer = loop.call_later(POLL_SECONDS, on_timer)

    timer = loop.call_later(POLL_SECONDS, on_timer)
    try:
        yield
    finally:
        timer.cancel()
