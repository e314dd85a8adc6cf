"""Report which server CA this node trusts, and renew the tokens of its pods after a CA rotation.

The node gets new CAs and certificates from the join route (see `edgekube.agent.joining.enroll_process`).
Tokens come from the hub, which can switch earlier or later than the node. They are therefore renewed when the
hub's CA changes.
"""

import asyncio
import logging
from collections.abc import Mapping

from edgekube.agent.kubelet.pod.worker import PodWorker
from edgekube.agent.link import NodeLink
from edgekube.config.joining.trust import known_authority
from edgekube.config.paths import AgentPaths
from edgekube.lib.backoff import Backoff
from edgekube.protocol.base import Disconnected
from edgekube.protocol.wire import AUTHORITY_REQUEST

log = logging.getLogger(__name__)

FIRST_RETRY_SECONDS = 1.0
MAX_RETRY_SECONDS = 60.0


class AuthorityExchange:
    """Exchanges CA hashes with the hub after each resync, and replaces missing or outdated tokens.

    Args:
        link: The node's connection to the hub.
        paths: The paths of the agent's files.
        workers: The kubelet's pod workers, which write new tokens to the volumes of running pods.
    """

    def __init__(self, link: NodeLink, paths: AgentPaths, *, workers: Mapping[str, PodWorker]) -> None:
        self._link = link
        self._paths = paths
        self._workers = workers
        self._signer: bytes | None = None
        self._is_due = False

    async def run(self) -> None:
        """Run until canceled. An exchange that was interrupted is repeated first."""
        if self._signer is None:
            self._signer = (await asyncio.to_thread(known_authority, self._paths)).encode()
        while True:
            if not self._is_due:
                await self._link.wait_resynced()
                self._is_due = True
            for worker in self._workers.values():
                worker.retry_tokens()
            signer = await _exchange(self._link, self._paths)
            if signer != self._signer:
                log.info("the server has new keys, so the ServiceAccount tokens of all pods are renewed")
                self._link.reporter.forget_tokens()
                for worker in self._workers.values():
                    worker.sources_changed()
            self._signer = signer
            self._is_due = False


async def _exchange(link: NodeLink, paths: AgentPaths) -> bytes:
    backoff = Backoff[str](first=FIRST_RETRY_SECONDS, limit=MAX_RETRY_SECONDS)
    while True:
        await link.wait_connected()
        own = await asyncio.to_thread(known_authority, paths)
        try:
            return await link.requests.request(AUTHORITY_REQUEST, own.encode())
        except Disconnected as error:
            log.debug("cannot report this node's CA, will retry: %s", error)
            await asyncio.sleep(backoff.next("report"))
