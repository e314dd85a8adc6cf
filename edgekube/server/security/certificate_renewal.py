"""Renew the server's certificates when half of their lifetime has passed, without a restart."""

import asyncio
import logging
import ssl
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime

from edgekube.apiserver.aggregation.extension_server import tls_context
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib.filesystem.checked import DamagedFile
from edgekube.lib.problems import Problem
from edgekube.lib.supervisor import current_problems
from edgekube.server.security import credentials

log = logging.getLogger(__name__)

CHECK_INTERVAL_SECONDS = 600.0
"""The interval between checks. It is short because the clock can be corrected at any time."""
RETRY_SECONDS = 30.0
FAILING = Problem(reason="CertificateRenewalFailing", message="The server's certificates were not renewed")


class CertificateRenewal:
    """A background service that renews the server's certificates and loads the new ones.

    Args:
        options: The server options, which determine the host names and addresses in the certificates.
        paths: The paths of the server's files.
        context: The TLS context of the API server.
        reload: A function that makes the MQTT broker read its certificate files again.
    """

    name = "renewal"

    def __init__(
        self, options: ServerOptions, paths: ServerPaths, context: ssl.SSLContext, reload: Callable[[], None]
    ) -> None:
        self.options = options
        self._paths = paths
        self._context = context
        self._reload = reload
        self._needs_retry = False

    async def run(self) -> None:
        """Periodically renew the server's expiring certificates, until the task is canceled."""
        while True:
            has_failed = current_problems().has(FAILING.reason)
            await asyncio.sleep(RETRY_SECONDS if has_failed else CHECK_INTERVAL_SECONDS)
            self.renew_if_due(datetime.now(UTC))

    def set_address(self, address: str) -> None:
        """Reissue the server's certificates immediately, because its address has changed."""
        self.options = replace(self.options, advertise=address)
        self.renew_if_due(datetime.now(UTC))

    def renew_if_due(self, now: datetime) -> None:
        """Renew the server's certificates if necessary, and use them for new connections.

        For example, a certificate is renewed if it is past half its lifetime or lacks the server's address.
        """
        try:
            cause = credentials.find_clock_problem(self._paths, now)
            if credentials.renew(self.options, self._paths, now) or self._needs_retry:
                self._load()
        except (OSError, DamagedFile) as error:
            cause = getattr(error, "strerror", "") or str(error)
            self._needs_retry = True
        current_problems().update("certificates", [FAILING.because(cause)] if cause else ())

    def reissue(self) -> None:
        """Replace all of the server's certificates and their keys now. Raise OSError on failure."""
        self._needs_retry = True
        credentials.renew(self.options, self._paths, datetime.now(UTC), force=True)
        self._load()

    def _load(self) -> None:
        self._needs_retry = False
        load_server_certificate(self._context, self._paths)
        tls_context.cache_clear()
        self._reload()
        log.info("renewed the server's certificates")


def load_server_certificate(context: ssl.SSLContext, paths: ServerPaths) -> None:
    """Load the API server's certificate into the TLS context."""
    context.load_cert_chain(paths.tls / "apiserver.crt", paths.tls / "apiserver.key")
