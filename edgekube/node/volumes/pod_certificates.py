"""Keys and certificates of podCertificate volumes (KEP-4317). Keys are made on the node, and stay in its memory."""

import asyncio
import logging
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from edgekube.api.types import core_v1
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.decoding import decode_json
from edgekube.lib.process.programs import run_program
from edgekube.transport.base import Disconnected
from edgekube.transport.wire import PodCertificate, PodCertificateOrder

log = logging.getLogger(__name__)

FIRST_RETRY_SECONDS = 1.0
LAST_RETRY_SECONDS = 120.0


class KeyNotMade(EdgekubeError):
    """The program that makes keys has failed."""


@dataclass(slots=True)
class Credential:
    """The state of one source of a volume; `key` and `chain` are PEM, and "" until the first is issued."""

    key: str = ""
    chain: str = ""
    problem: str = ""
    """Why the next one is not there."""
    due: float = 0.0
    """When to ask (the loop's clock)."""
    retry_seconds: float = FIRST_RETRY_SECONDS
    ordered: tuple[str, str] | None = None
    """The next key, and its request."""


class PodCertificates:
    """The credentials of this node's pods; `ask` raises Disconnected until a certificate is issued."""

    def __init__(self, ask: Callable[[PodCertificateOrder], Awaitable[PodCertificate]]) -> None:
        self._ask = ask
        self._pods: dict[str, dict[tuple[str, int], Credential]] = {}
        self._making_key = asyncio.Lock()

    async def get(self, pod: core_v1.Pod, place: tuple[str, int], *, key_type: str) -> Credential:
        """Return the credential of a volume's name and a source's number, renewed if that is due and possible."""
        meta = pod.metadata
        loop = asyncio.get_running_loop()
        held = self._pods.setdefault(meta.uid, {}).setdefault(place, Credential())
        if held.key and held.due > loop.time():
            return held
        try:
            key, stub = held.ordered = held.ordered or await self._new_request(key_type)
            issued = await self._ask(PodCertificateOrder(meta.namespace, meta.name, meta.uid, *place, stub))
        except (Disconnected, KeyNotMade, OSError) as error:
            if held.problem != str(error):
                log.info("pod %s/%s: %s", meta.namespace, meta.name, error)
            held.problem = str(error)
            held.due = loop.time() + held.retry_seconds
            held.retry_seconds = min(2 * held.retry_seconds, LAST_RETRY_SECONDS)
            return held
        held = self._pods[meta.uid][place] = Credential(
            key, issued.chain, due=loop.time() + issued.refresh_seconds
        )
        return held

    def forget(self, uid: str) -> None:
        """Drop the keys of a pod that has ended."""
        self._pods.pop(uid, None)

    async def _new_request(self, key_type: str) -> tuple[str, str]:
        async with self._making_key:
            program = (sys.executable, "-m", "edgekube.lib.pod_pki", key_type)
            exit_code, output, _ = await run_program(*program, capture_stderr=False)
        if exit_code:
            raise KeyNotMade(f"no key of the type {key_type} could be made")
        return decode_json(output, tuple[str, str])
