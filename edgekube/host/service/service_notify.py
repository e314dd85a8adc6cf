"""Report a service's readiness and liveness to systemd (sd_notify(3)).

Without systemd, the notifications do nothing.
"""

import asyncio
import contextlib
import faulthandler
import os
import socket
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Self

from edgekube.host.board.listeners import listening_sockets

PINGS_PER_TIMEOUT = 4
STARTUP_SECONDS = 20.0
"""The time after which a service is reported as started even if it is still waiting, for example for other
servers. This keeps it from blocking the boot.
"""
CLEANUP_SECONDS = 20.0
POLL_SECONDS = 0.1


@dataclass(frozen=True, slots=True)
class ServiceNotifier:
    """Sends status notifications and watchdog pings to systemd.

    `address` is systemd's socket, or "" if there is none. `period` is the ping interval in seconds.
    """

    address: str = ""
    period: float = 15.0

    @classmethod
    def from_environment(cls) -> Self:
        """Create a notifier from systemd's environment variables, and remove them.

        Otherwise Podman and Mosquitto would inherit the variables and use them too.
        """
        address = os.environ.pop("NOTIFY_SOCKET", "")
        timeout = os.environ.pop("WATCHDOG_USEC", "60000000")
        os.environ.pop("WATCHDOG_PID", None)
        if address:
            # When the watchdog sends SIGABRT, this writes the stack of each thread to the journal.
            faulthandler.enable()
        return cls(
            f"\0{address[1:]}" if address.startswith("@") else address, int(timeout) / 1e6 / PINGS_PER_TIMEOUT
        )

    def send(self, *lines: str) -> None:
        """Send variable assignments such as READY=1 to systemd."""
        if self.address:
            with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
                sock.settimeout(1.0)
                sock.sendto("\n".join(lines).encode(), self.address)

    def stopping(self, seconds: float) -> None:
        """Extend systemd's stop timeout to `seconds`, plus some time for cleanup."""
        self.send(f"EXTEND_TIMEOUT_USEC={int((seconds + CLEANUP_SECONDS) * 1e6)}")

    @contextlib.contextmanager
    def waiting(self, status: str) -> Iterator[None]:
        """Keep reporting the service as ready and alive to systemd during a `with` block.

        Use this while the service waits for something external. Nothing is sent if the block finishes within
        about a second.
        """
        done = threading.Event()

        def ping() -> None:
            pause = min(1.0, self.period)
            while self.address and not done.wait(pause):
                self.send("READY=1", "WATCHDOG=1", f"STATUS={status}")
                pause = self.period

        thread = threading.Thread(target=ping, name="watchdog", daemon=True)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()

    async def watch(self, service: "asyncio.Task[None]", is_started: Callable[[], bool]) -> None:
        """Await the task `service`, and meanwhile send readiness and watchdog pings to systemd.

        The pings stop if the event loop or the worker threads hang.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + STARTUP_SECONDS
        while self.address and not service.done():
            started = await asyncio.to_thread(is_started)
            ready = started or loop.time() > deadline
            self.send(
                "WATCHDOG=1", f"STATUS={'' if started else 'starting'}", *(["READY=1"] if ready else [])
            )
            if started:
                self._keep_pinging(service)
                await asyncio.wait([service])
            else:
                await asyncio.wait([service], timeout=self.period if ready else POLL_SECONDS)
        await service

    def _keep_pinging(self, service: "asyncio.Task[None]") -> None:
        """Ping the watchdog from a worker thread in each period, until `service` is done.

        This uses a timer, because a coroutine needs about five event loop iterations for each ping. On an
        overloaded board, those can exceed the timeout although the service makes progress.
        """
        if not service.done():
            loop = asyncio.get_running_loop()
            loop.call_later(self.period, self._keep_pinging, service)
            loop.run_in_executor(None, self.send, "WATCHDOG=1")


def is_listening(port: int) -> bool:
    """Return whether the current process listens on a TCP port."""
    inodes = set()
    for entry in os.scandir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            inodes.add(entry.stat().st_ino)
    return bool(inodes & listening_sockets(port))
