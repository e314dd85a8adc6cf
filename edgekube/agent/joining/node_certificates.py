"""Renew a node's certificates over its MQTT connection when half of their lifetime has passed.

Signing a certificate request requires the `cryptography` package, which uses 19 MB of memory. To keep it out
of the agent, the agent runs this module as a separate program to create the request.
"""

import asyncio
import logging
import re
import sys
import time
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from edgekube.config.membership import PEM_HEADER
from edgekube.config.paths import AgentPaths
from edgekube.lib.filesystem.checked import DamagedFile, read_checked_mirror, write_checked_mirror
from edgekube.lib.net.tls import certificate_der
from edgekube.lib.problems import Problem
from edgekube.lib.process.programs import run_program
from edgekube.lib.supervisor import current_problems
from edgekube.protocol.base import Disconnected

if TYPE_CHECKING:
    # The server imports this module too, and does not need the agent's connection.
    from edgekube.agent.link import NodeLink
    from edgekube.agent.link.requests import Requests

log = logging.getLogger(__name__)

CHECK_INTERVAL_SECONDS = 3600.0
"""The interval between checks of the certificate."""
RETRY_INTERVAL_SECONDS = 5.0
"""The interval between attempts while renewal is due.

It is short because a node may be powered on for only a few minutes.
"""
RENEW_BEFORE = timedelta(days=182)
"""A certificate is renewed when it has less than this time left. This is half of pki.LEAF_LIFETIME."""
VALIDITY = re.compile(rb"\x30.\x17\x0d(\d{12})Z\x17\x0d(\d{12})Z", re.DOTALL)
"""Matches the notBefore and notAfter UTCTime values of a DER certificate (RFC 5280, 4.1.2.5.1)."""


@dataclass(slots=True)
class RenewalStatus:
    """The state of the node's certificates, which `keep_renewed` updates."""

    expires_at: float | None = None
    """The Unix time at which the certificates expire, or None if they cannot be read."""
    failures: int = 0

    def metrics(self) -> dict[str, float]:
        """Return the values of the kubelet's metrics about its client certificate, by name."""
        values: dict[str, float] = {
            "kubelet_certificate_manager_client_expiration_renew_errors": self.failures
        }
        if self.expires_at is not None:
            values["kubelet_certificate_manager_client_ttl_seconds"] = self.expires_at - time.time()
        return values


async def keep_renewed(link: "NodeLink", paths: AgentPaths, *, status: RenewalStatus) -> None:
    """Keep renewing the node's certificates before they expire, until the task is canceled.

    A renewal is attempted only while the node is connected to the server.
    """
    while True:
        is_due = await asyncio.to_thread(_needs_renewal, paths)
        failed = []
        if is_due and link.connected:
            try:
                await renew(link.requests, paths)
                # If the clock is wrong, the new certificate also seems due. Do not retry immediately.
                is_due = False
            except (Disconnected, OSError) as error:
                status.failures += 1
                message = f"The node's certificate was not renewed: {getattr(error, 'strerror', '') or error}"
                failed.append(Problem(reason="CertificateRenewalFailing", message=message))
        current_problems().update("certificate", failed if link.connected else ())
        status.expires_at = await asyncio.to_thread(_expiry, paths)
        await asyncio.sleep(RETRY_INTERVAL_SECONDS if is_due else CHECK_INTERVAL_SECONDS)


def _needs_renewal(paths: AgentPaths) -> bool:
    try:
        read_checked_mirror(paths.api_certificate)
        return is_renewal_due(read_checked_mirror(paths.broker_certificate), datetime.now(UTC))
    except (FileNotFoundError, DamagedFile):
        return True


def _expiry(paths: AgentPaths) -> float | None:
    try:
        return _validity(read_checked_mirror(paths.broker_certificate))[1].timestamp()
    except (FileNotFoundError, DamagedFile):
        return None


def is_renewal_due(certificate: bytes, now: datetime) -> bool:
    """Return True if a PEM certificate expires within RENEW_BEFORE or is not valid yet."""
    start, end = _validity(certificate)
    # Every certificate has the same start date as its CA, so only the end date shows its age.
    return now < start or end - now < RENEW_BEFORE


def _validity(certificate: bytes) -> tuple[datetime, datetime]:
    found = VALIDITY.search(certificate_der(certificate))
    assert found is not None, "the cluster's CA always encodes the validity period as UTCTime"
    start, end = (datetime.strptime(f"{text.decode()}+0000", "%y%m%d%H%M%S%z") for text in found.groups())
    return start, end


async def renew(requests: "Requests", paths: AgentPaths) -> None:
    """Request new certificates for the node's key from the server, and save them.

    The next connection uses them.

    Raises:
        Disconnected: The certificate signing request could not be created, or the server did not respond.
        OSError: The certificates cannot be written.
    """
    program = (sys.executable, "-m", __name__, str(paths.key))
    exit_code, request, _ = await run_program(*program, capture_stderr=False)
    if exit_code:
        raise Disconnected("could not create a certificate signing request to renew the node's certificates")
    await asyncio.to_thread(save_certificates, await requests.certificate(request), paths)
    log.info("renewed the node's certificates")


def save_certificates(certificates: bytes, paths: AgentPaths) -> None:
    """Save the node's two client certificates.

    The certificate for the MQTT broker is written last, because its age determines when both are renewed.

    Args:
        certificates: The API server client certificate followed by the broker client certificate, as PEM.
        paths: The paths of the agent's files.
    """
    api, broker = (PEM_HEADER + part for part in certificates.split(PEM_HEADER)[1:])
    write_checked_mirror(paths.api_certificate, api, mode=0o644)
    write_checked_mirror(paths.broker_certificate, broker, mode=0o644)


def main() -> int:
    """Print a certificate signing request for the key file given as the first argument.

    The subject is a placeholder, because the server determines the node's identity itself.
    """
    from edgekube.lib import pki  # noqa: PLC0415 - see the module docstring

    key = read_checked_mirror(Path(sys.argv[1]))
    sys.stdout.write(pki.request(key, pki.Subject(name="node")).decode())
    return 0


if __name__ == "__main__":
    sys.exit(main())
