"""Tests the readiness and watchdog notifications that a service sends to systemd."""

import asyncio
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from edgekube.host.service.service_notify import ServiceNotifier
from tests.support.waiting import until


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


async def test_worker_thread_pings_the_watchdog_within_two_slow_event_loop_iterations(monkeypatch):
    senders = []
    monkeypatch.setattr(ServiceNotifier, "send", lambda *_: senders.append(threading.current_thread()))
    notifier = ServiceNotifier("systemd", period=0.001)
    iterations = 40

    async def overloaded_service():
        await until(lambda: senders)
        for _ in range(iterations):
            time.sleep(2 * notifier.period)
            await asyncio.sleep(0)

    await notifier.watch(asyncio.create_task(overloaded_service()), lambda: True)
    await asyncio.get_running_loop().shutdown_default_executor()
    assert len(senders) >= iterations // 2
    assert threading.current_thread() not in senders[1:]
