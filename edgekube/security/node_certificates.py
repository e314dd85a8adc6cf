"""
Renews a node's certificates at half of their lifetime, over its MQTT connection.

Its request is made by this module run as a program, for signing needs `cryptography` (19 MB).
"""

import asyncio
import logging
import re
import ssl
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

from edgekube.config.paths import AgentPaths
from edgekube.lib.filesystem.files import write_atomic
from edgekube.lib.process.programs import run_program
from edgekube.node.link import NodeLink
from edgekube.node.link.requests import Requests
from edgekube.transport.base import Disconnected

log = logging.getLogger(__name__)

LOOK = 3600.0
"""Seconds between two looks."""
AGAIN = 5.0
"""Seconds between two looks while the certificate is old: a board may be up for minutes only."""
LEFT = timedelta(days=182)
"""Half of what a certificate is signed for (pki.LEAF_LIFETIME)."""
BEGIN = b"-----BEGIN CERTIFICATE-----"
VALIDITY = re.compile(rb"\x30.\x17\x0d(\d{12})Z\x17\x0d(\d{12})Z", re.DOTALL)
"""The two UTCTimes of a certificate (RFC 5280, 4.1.2.5.1), in DER."""


async def keep(link: NodeLink, paths: AgentPaths) -> None:
    """Renew the certificate whenever that is due and somebody there to sign it, until cancelled."""
    while True:
        wanted = due(paths.broker_certificate.read_bytes(), datetime.now(UTC))
        if wanted and link.connected:
            try:
                await renew(link.requests, paths)
                # Under a wrong clock the new one is due as well.
                wanted = False
            except Disconnected as error:
                log.warning("the node's certificate is not renewed yet: %s", error)
        await asyncio.sleep(AGAIN if wanted else LOOK)


def due(certificate: bytes, now: datetime) -> bool:
    """Tell whether less than LEFT of a PEM certificate's life is left, or it has not begun."""
    found = VALIDITY.search(ssl.PEM_cert_to_DER_cert(certificate.decode()))
    assert found is not None, "our own authority writes them so"
    start, end = (datetime.strptime(f"{text.decode()}+0000", "%y%m%d%H%M%S%z") for text in found.groups())
    # All begin with their CA, whenever they were signed.
    return now < start or end - now < LEFT


async def renew(requests: Requests, paths: AgentPaths) -> None:
    """Have the board's key certified anew; raises Disconnected. The next connection uses it."""
    program = (sys.executable, "-m", __name__, str(paths.key))
    exit_code, request, _ = await run_program(*program, capture_stderr=False)
    if exit_code:
        raise Disconnected("no certificate request could be made")
    save_certificates(await requests.certificate(request), paths)
    log.info("renewed the node's certificates")


def save_certificates(certificates: bytes, paths: AgentPaths) -> None:
    """Write the API's and the brokers' (PEM, in this order); the one whose age is looked at comes last."""
    api, broker = (BEGIN + part for part in certificates.split(BEGIN)[1:])
    write_atomic(paths.api_certificate, api, mode=0o644)
    write_atomic(paths.broker_certificate, broker, mode=0o644)


def main() -> int:
    """Print a certificate request of the key in a file; whose it is the server knows better."""
    from edgekube.lib import pki  # noqa: PLC0415 - see above

    key = Path(sys.argv[1]).read_bytes()
    sys.stdout.write(pki.request(key, pki.Subject(name="node")).decode())
    return 0


if __name__ == "__main__":
    sys.exit(main())
