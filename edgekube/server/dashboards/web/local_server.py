"""Serve the web page on the loopback address of a laptop, as the user in the kubeconfig.

This module works on every operating system.
"""

import asyncio
import hashlib
import secrets
import socket
from collections import deque
from collections.abc import Callable, Mapping

from edgekube.client.kubeconfig import ClientConfig
from edgekube.server.dashboards.web.gateway import PageGateway
from edgekube.server.dashboards.web.upstream import ApiUpstream

MAX_SESSIONS = 64


class LaptopSessions:
    """An in-memory store for the web page's sessions, which end when the process exits.

    `show` is called with each new sign-in code. A code is valid only once, because it is passed to the
    browser on the command line, where other users of the machine can read it.
    """

    def __init__(self, config: ClientConfig, show: Callable[[str], None]) -> None:
        self._config = config
        self._show = show
        self._digests: deque[bytes] = deque(maxlen=MAX_SESSIONS)
        self._rotate_code()

    async def sign_in(self, code: str, secret: str) -> bool:
        """Redeem the web page's current one-time sign-in code and start a session.

        Return False if the code is wrong.
        """
        if not secrets.compare_digest(code, self._code):
            return False
        self._digests.append(hashlib.sha256(secret.encode()).digest())
        self._rotate_code()
        return True

    async def user_of(self, secret: str) -> ClientConfig | None:
        """Return the kubeconfig's credentials if `secret` identifies a valid web session.

        Return None otherwise.
        """
        return self._config if hashlib.sha256(secret.encode()).digest() in self._digests else None

    def _rotate_code(self) -> None:
        self._code = secrets.token_hex(16)
        self._show(self._code)


async def serve(
    config: ClientConfig, sock: socket.socket, *, facts: Mapping[str, str], show: Callable[[str], None]
) -> None:
    """Serve the dashboard's web page until canceled.

    Args:
        config: The API server and the credentials to use.
        sock: A listening socket.
        facts: Values that are sent to the browser after the user signs in.
        show: Called with each new one-time sign-in code.
    """
    async with ApiUpstream(config) as upstream:
        gateway = PageGateway(upstream, LaptopSessions(config, show), facts=facts, port=sock.getsockname()[1])
        server = await asyncio.get_running_loop().create_server(gateway.protocols, sock=sock)
        try:
            await asyncio.Event().wait()
        finally:
            server.close()
            await gateway.protocols.shutdown(0.1)
