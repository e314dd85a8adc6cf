"""Renews the leases of pods that must stop when their node is offline.

These pods are marked with `edgekube.io/when-cut-off: stop`. Their node runs them only while it holds a lease
from the hub. The leases are kept in memory, so a restarted hub assumes that all of them were just renewed.
"""

import asyncio

import msgspec

from edgekube.api.edge.offline_pods import stops_when_offline
from edgekube.api.kinds.core_v1 import PODS
from edgekube.control.index import node_of
from edgekube.control.informer import Informers


class PodLeases:
    """Renews the leases of a node's pods when the node requests it.

    The node measures a lease from before it sent the request, so the lease never expires later on the node
    than on the hub.
    """

    def __init__(self, informers: Informers) -> None:
        self._synced = informers.of(PODS).synced
        self._pods = informers.index(PODS, node_of)
        self._now = asyncio.get_running_loop().time
        self._started = self._now()
        self._renewed: dict[str, float] = {}

    async def handle(self, node: str, _body: bytes) -> bytes:
        """Renew a node's lease, and return the encoded UIDs of the pods that may keep running."""
        await self._synced.wait()
        uids = [
            pod.metadata.uid
            for pod in self._pods.of(node)
            if stops_when_offline(pod) and not pod.metadata.deletion_timestamp
        ]
        if uids:
            self._renewed[node] = self._now()
        return msgspec.msgpack.encode(uids)

    def age(self, node: str) -> float:
        """Return the seconds since the node's lease was last renewed, or since the hub started."""
        return self._now() - self._renewed.get(node, self._started)
