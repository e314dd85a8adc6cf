"""Obtain and renew the keys and certificates of podCertificate volume sources (KEP-4317).

Private keys are generated on the node and stay in its memory.
"""

import asyncio
import logging
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from edgekube.api.types import core_v1
from edgekube.lib.errors import EdgekubeError, LoggedCauses
from edgekube.lib.formats.decoding import decode_json
from edgekube.lib.process.programs import run_program
from edgekube.protocol.base import Disconnected
from edgekube.protocol.wire import PodCertificate, PodCertificateOrder

log = logging.getLogger(__name__)

FIRST_RETRY_SECONDS = 1.0
MAX_RETRY_SECONDS = 120.0


class KeyGenerationError(EdgekubeError):
    """The subprocess that generates private keys failed."""


@dataclass(slots=True)
class Credential:
    """The key, certificate chain and renewal state of one podCertificate source.

    `key` and `chain` are in PEM format. They are "" until the first certificate is issued.
    """

    key: str = ""
    chain: str = ""
    problem: str = ""
    """The error from the last failed request, or "" if there was none."""
    logged: LoggedCauses = field(default_factory=LoggedCauses)
    due: float = 0.0
    """When to request the next certificate, on the event loop's clock."""
    retry_seconds: float = FIRST_RETRY_SECONDS
    pending_request: tuple[str, str] | None = None
    """The private key and certificate request that are waiting for a certificate."""


class PodCertificates:
    """Holds and renews the certificates of the pods on this node."""

    def __init__(
        self, request_certificate: Callable[[PodCertificateOrder], Awaitable[PodCertificate]]
    ) -> None:
        """Create an empty set of pod certificates.

        Args:
            request_certificate: A function that requests a certificate from the server. The function raises
                Disconnected until the certificate is issued.
        """
        self._request_certificate = request_certificate
        self._pods: dict[str, dict[tuple[str, int], Credential]] = {}
        self._key_generation_lock = asyncio.Lock()

    async def get(self, pod: core_v1.Pod, source_id: tuple[str, int], *, key_type: str) -> Credential:
        """Return the key and certificate of a podCertificate source, renewing them when needed.

        If the renewal fails, the previous credential is returned with `problem` set.

        Args:
            source_id: The volume's name and the index of the source within that volume.
            key_type: The keyType of the source.
        """
        meta = pod.metadata
        loop = asyncio.get_running_loop()
        credential = self._pods.setdefault(meta.uid, {}).setdefault(source_id, Credential())
        if credential.key and credential.due > loop.time():
            return credential
        try:
            key, stub = credential.pending_request = credential.pending_request or await self._new_request(
                key_type
            )
            issued = await self._request_certificate(
                PodCertificateOrder(meta.namespace, meta.name, meta.uid, *source_id, stub)
            )
        except (Disconnected, KeyGenerationError, OSError) as error:
            if credential.logged.add(str(error)):
                log.info("pod %s/%s: %s", meta.namespace, meta.name, error)
            credential.problem = str(error)
            credential.due = loop.time() + credential.retry_seconds
            credential.retry_seconds = min(2 * credential.retry_seconds, MAX_RETRY_SECONDS)
            return credential
        credential = self._pods[meta.uid][source_id] = Credential(
            key, issued.chain, due=loop.time() + issued.refresh_seconds
        )
        return credential

    def forget(self, uid: str) -> None:
        """Discard the private keys and certificates of a terminated pod."""
        self._pods.pop(uid, None)

    async def _new_request(self, key_type: str) -> tuple[str, str]:
        """Generate a private key and a certificate request in a subprocess."""
        async with self._key_generation_lock:
            program = (sys.executable, "-m", "edgekube.lib.pod_pki", key_type)
            exit_code, output, _ = await run_program(*program, capture_stderr=False)
        if exit_code:
            raise KeyGenerationError(f"cannot generate a private key of type {key_type}")
        return decode_json(output, tuple[str, str])
