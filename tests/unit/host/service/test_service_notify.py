"""Tests the readiness and watchdog notifications that a service sends to systemd."""

import asyncio
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

from edgekube.host.service.service_notify import ServiceNotifier


async def test_service_notifies_systemd_after_startup_and_pings_the_watchdog_only_while_threads_respond(
    tmp_path,
):
    loop = asyncio.get_running_loop()
    freed = threading.Event()
    started = threading.Event()
    loop.set_default_executor(ThreadPoolExecutor(1))
    stuck = loop.run_in_executor(None, freed.wait)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as systemd:
        systemd.bind("")
        end = asyncio.Event()
        notifier = ServiceNotifier(systemd.getsockname().decode(), period=0.01)
        watch = asyncio.create_task(notifier.watch(asyncio.create_task(end.wait()), started.is_set))
        first = asyncio.create_task(loop.sock_recv(systemd, 100))
        received, _ = await asyncio.wait([first], timeout=0.1)
        freed.set()
        assert not received
        assert await first == b"WATCHDOG=1\nSTATUS=starting"
        started.set()
        while b"READY=1" not in await loop.sock_recv(systemd, 100):
            pass
        end.set()
        await asyncio.gather(watch, stuck)
