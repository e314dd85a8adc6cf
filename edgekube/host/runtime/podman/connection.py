"""A direct asyncio connection to podman, for operations that podman-py does not support.

These are exec with stdin, attach, and pings that must not wait for a free thread.
"""

import asyncio
import math
from pathlib import Path

from edgekube.host.runtime.base import RuntimeUnavailable
from edgekube.host.runtime.engine.connection import EngineSocket

API_VERSION = "4.0.0"
"""The libpod API version. Podman 4.x and 5.x both support it."""


class PodmanSocket(EngineSocket):
    """A client for podman's libpod API.

    `idle_seconds` is the time without clients after which the service exits, or 0 if it never does.
    """

    name = "podman"
    prefix = f"/v{API_VERSION}/libpod"

    def __init__(self, path: Path, *, timeout: float = 30.0, idle_seconds: float = 0.0) -> None:
        super().__init__(path, timeout=timeout)
        self._idle_seconds = idle_seconds
        self._pinged_at = -math.inf

    async def postpone_exit(self) -> None:
        """Make sure that the next request does not reach a service that is about to exit.

        A connection stops podman's idle timer only when its request has been read. If the timer expires
        before that, podman aborts the request after `idle_seconds`, or at once if it was built with a recent
        version of Go. A ping takes that risk instead. Afterward, either the timer has been reset, or the
        service accepts no more connections and the request waits for the next service.

        Raises:
            RuntimeUnavailable: The service did not respond in time.
        """
        now = asyncio.get_running_loop().time()
        if not self._idle_seconds or now - self._pinged_at < self._idle_seconds / 2:
            return
        try:
            await self.ping()
        except RuntimeUnavailable as error:
            if isinstance(error.__cause__, TimeoutError):
                raise
        else:
            self._pinged_at = now
