"""Carries the request for a promise over the connection between two nodes. Read `promises` first."""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from contextlib import closing

from edgekube.agent.kubelet.local_volumes.base import VolumeHandle
from edgekube.agent.kubelet.local_volumes.standby.peers import HANDSHAKE_TIMEOUT_SECONDS, Peers
from edgekube.agent.kubelet.local_volumes.standby.promises import give_promise, standbys_of
from edgekube.agent.kubelet.local_volumes.standby.protocol import Channel, CopyError, Promise, RequestPromise
from edgekube.agent.kubelet.volumes.base import VolumeError
from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.lib.tasks import time_limit


class PromiseRequests:
    """Sends one request at a time to each standby, which limits the number of concurrent handshakes."""

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self._locks = defaultdict[str, asyncio.Lock](asyncio.Lock)

    async def send(self, volume: LocalVolume, node: str, *, boot_id: str) -> None:
        """Return when a standby has recorded its promise. Otherwise, raise CopyError or TimeoutError."""
        request = RequestPromise(volume.metadata.name, volume.spec.epoch, boot_id, standbys_of(volume.spec))
        async with self._locks[node]:
            with closing(await self._peers.connect(node)) as channel:
                async with time_limit(HANDSHAKE_TIMEOUT_SECONDS):
                    await channel.send(request)
                    await channel.receive(Promise)


async def answer_request(
    channel: Channel, request: RequestPromise, *, handle: VolumeHandle, is_standby: Callable[[], bool]
) -> None:
    """Respond to a node that has proved that it is the primary of the current epoch.

    Args:
        is_standby: Returns whether the standby's task still runs. A promotion begins only after it has ended.
    """
    try:
        await give_promise(handle, request.boot_id, standbys=request.standbys)
    except (VolumeError, OSError) as error:
        await channel.fail(error)
        return
    if is_standby():
        await channel.send(Promise())
        await channel.receive()  # Wait until the primary disconnects.
    else:
        # A promotion may have checked for a promise before it was written.
        await channel.fail(CopyError("the role of the standby has just changed"))
