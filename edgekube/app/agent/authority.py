"""Report which server CA this node trusts, and renew the tokens of its pods after a CA rotation.

The node gets new CAs and certificates from the join route (see `edgekube.joining.node.enroll_process`).
Tokens come from the hub, which can switch earlier or later than the node. They are therefore renewed when the
hub's CA changes.
"""

import asyncio
import logging
from collections.abc import Mapping

from edgekube.config.paths import AgentPaths
from edgekube.joining.trust import known_authority
from edgekube.lib.backoff import Backoff
from edgekube.node.link import NodeLink
from edgekube.node.pod.worker import PodWorker
from edgekube.transport.base import Disconnected
from edgekube.transport.wire import AUTHORITY_REQUEST

log = logging.getLogger(__name__)

FIRST_RETRY_SECONDS = 1.0
MAX_RETRY_SECONDS = 60.0


async def follow(link: NodeLink, paths: AgentPaths, *, workers: Mapping[str, PodWorker]) -> None:
    """Exchange CA hashes with the hub after each resync, until canceled.

    Args:
        link: The node's connection to the hub.
        paths: The paths of the agent's files.
        workers: The kubelet's pod workers, which write new tokens to the volumes of running pods.
    """
    signer = (await asyncio.to_thread(known_authority, paths)).encode()
    while True:
        await link.wait_resynced()
        previous = signer
        signer = await _exchange(link, paths)
        if signer != previous:
            log.info("the server has new keys, so the ServiceAccount tokens of all pods are renewed")
            link.reporter.forget_tokens()
            for worker in workers.values():
                worker.sources_changed()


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
