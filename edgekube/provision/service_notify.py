"""Readiness and liveness of a service, for systemd (sd_notify(3)). Without systemd all of it does nothing."""

import asyncio
import contextlib
import faulthandler
import os
import socket
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Self

from edgekube.board.listeners import listening_sockets

PINGS_PER_TIMEOUT = 4
STARTUP_SECONDS = 20.0
"""After this a service counts as started though it still waits, e.g. for other servers: the boot must go on."""
CLEAR_UP_SECONDS = 20.0
POLL_SECONDS = 0.1


@dataclass(frozen=True, slots=True)
class ServiceNotifier:
    """systemd's socket ("": none), and the seconds between two signs of life."""

    address: str = ""
    period: float = 15.0

    @classmethod
    def from_environment(cls) -> Self:
        """Take systemd's variables out of the environment: podman and mosquitto would use them, too."""
        address = os.environ.pop("NOTIFY_SOCKET", "")
        timeout = os.environ.pop("WATCHDOG_USEC", "60000000")
        os.environ.pop("WATCHDOG_PID", None)
        if address:
            # The watchdog's SIGABRT then leaves in the journal where each thread hung.
            faulthandler.enable()
        return cls(
            f"\0{address[1:]}" if address.startswith("@") else address, int(timeout) / 1e6 / PINGS_PER_TIMEOUT
        )

    def send(self, *lines: str) -> None:
        """Send assignments such as READY=1."""
        if self.address:
            with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
                sock.settimeout(1.0)
                sock.sendto("\n".join(lines).encode(), self.address)

    def stopping(self, seconds: float) -> None:
        """Ask for time to stop: `seconds` of work, and some to clear up."""
        self.send(f"EXTEND_TIMEOUT_USEC={int((seconds + CLEAR_UP_SECONDS) * 1e6)}")

    @contextlib.contextmanager
    def waiting(self, status: str) -> Iterator[None]:
        """Count as started and alive while the block waits for something outside, if that takes more than a moment."""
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
        """Await `service`; meanwhile report it started, and alive for as long as event loop and worker threads respond."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + STARTUP_SECONDS
        started = False
        while self.address and not service.done():
            started = await asyncio.to_thread((lambda: True) if started else is_started)
            ready = started or loop.time() > deadline
            self.send(
                "WATCHDOG=1", f"STATUS={'' if started else 'starting'}", *(["READY=1"] if ready else [])
            )
            await asyncio.wait([service], timeout=self.period if ready else POLL_SECONDS)
        await service


def is_listening(port: int) -> bool:
    """Tell whether this very process listens on a TCP port."""
    own = set()
    for entry in os.scandir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            own.add(entry.stat().st_ino)
    return bool(own & listening_sockets(port))
