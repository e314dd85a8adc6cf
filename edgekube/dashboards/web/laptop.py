"""The page on a laptop's loopback address, with the kubeconfig's identity. Runs on any system."""

import asyncio
import hashlib
import secrets
import socket
from collections import deque
from collections.abc import Callable, Mapping

from edgekube.client.kubeconfig import ClientConfig
from edgekube.dashboards.web.gateway import PageGateway
from edgekube.dashboards.web.upstream import ApiUpstream

MAX_SESSIONS = 64


class LaptopSessions:
    """
    Sessions for as long as the process runs; `show(code)` is called with the code that is good now.

    Each is good once: the browser's command line shows it to other users of the machine.
    """

    def __init__(self, config: ClientConfig, show: Callable[[str], None]) -> None:
        self._config = config
        self._show = show
        self._digests: deque[bytes] = deque(maxlen=MAX_SESSIONS)
        self._draw_code()

    async def sign_in(self, code: str, secret: str) -> bool:
        """Use up the code, and begin a session."""
        if not secrets.compare_digest(code, self._code):
            return False
        self._digests.append(hashlib.sha256(secret.encode()).digest())
        self._draw_code()
        return True

    def user_of(self, secret: str) -> ClientConfig | None:
        """Return the kubeconfig's user for a known session."""
        return self._config if hashlib.sha256(secret.encode()).digest() in self._digests else None

    def _draw_code(self) -> None:
        self._code = secrets.token_hex(16)
        self._show(self._code)


async def serve(
    config: ClientConfig, sock: socket.socket, *, facts: Mapping[str, str], show: Callable[[str], None]
) -> None:
    """Serve the page on a listening socket until cancelled."""
    async with ApiUpstream(config) as upstream:
        gateway = PageGateway(upstream, LaptopSessions(config, show), facts=facts, port=sock.getsockname()[1])
        server = await asyncio.get_running_loop().create_server(gateway.protocols, sock=sock)
        try:
            await asyncio.Event().wait()
        finally:
            server.close()
            await gateway.protocols.shutdown(0.1)
