"""Renews the server's certificates at half of their lifetime, without a restart."""

import asyncio
import logging
import ssl
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime

from edgekube.apiserver.aggregation.extension_server import tls_context
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.security import credentials

log = logging.getLogger(__name__)

CHECK_SECONDS = 600.0
"""Seconds between two looks: the clock may have been set right meanwhile."""


class CertificateRenewal:
    """
    Renews certificates; `context` is the API server's TLS context, `reload` makes the broker read its files again.

    `options` name the hosts that the certificates are valid for.
    """

    name = "renewal"

    def __init__(
        self, options: ServerOptions, paths: ServerPaths, context: ssl.SSLContext, reload: Callable[[], None]
    ) -> None:
        self.options = options
        self._paths = paths
        self._context = context
        self._reload = reload
        self._is_unfinished = False

    async def run(self) -> None:
        """Check regularly until cancelled."""
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            self.look(datetime.now(UTC))

    def set_address(self, address: str) -> None:
        """Renew the certificates now, for the server's new address."""
        self.options = replace(self.options, advertise=address)
        self.look(datetime.now(UTC))

    def look(self, now: datetime) -> None:
        """Renew certificates that are due; new connections use them."""
        try:
            if not credentials.renew(self.options, self._paths, now) and not self._is_unfinished:
                return
        except OSError as error:
            log.warning("the server's certificates are not renewed yet: %s", error)
            self._is_unfinished = True
            return
        self._is_unfinished = False
        serve_with(self._context, self._paths)
        tls_context.cache_clear()
        self._reload()
        log.info("renewed the server's certificates")


def serve_with(context: ssl.SSLContext, paths: ServerPaths) -> None:
    """Load the API server's certificate into the TLS context."""
    context.load_cert_chain(paths.tls / "apiserver.crt", paths.tls / "apiserver.key")
