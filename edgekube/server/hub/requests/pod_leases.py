"""Renews the leases of pods that must stop when their node is offline.

These pods are marked with `edgekube.io/when-offline: stop`. Their node runs them only while it holds a lease
from the server. The leases are kept in memory, so after a restart the server assumes that all leases were
just renewed.
"""

import asyncio

import msgspec

from edgekube.api.edge.offline_pods import stops_when_offline
from edgekube.api.kinds.core_v1 import PODS
from edgekube.client.control.index import node_of
from edgekube.client.control.informer import Informers


class PodLeases:
    """Renews each node's lease for the pods that must stop when the node is offline.

    The node runs these pods only while its lease is valid. The node counts the lease's duration from before
    it sends the renewal request, so the lease never expires later on the node than on the server.
    """

    def __init__(self, informers: Informers) -> None:
        self._synced = informers.of(PODS).synced
        self._pods = informers.index(PODS, node_of)
        self._now = asyncio.get_running_loop().time
        self._started = self._now()
        self._renewed: dict[str, float] = {}

    async def handle(self, node: str, _body: bytes) -> bytes:
        """Renew the lease for a node's pods that must stop when the node is offline.

        Returns:
            The encoded UIDs of the pods that may keep running.
        """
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
        """Return the seconds since the node last renewed the lease that lets its pods keep running.

        If the node has not renewed the lease since the hub started, return the seconds since that start.
        The hub also starts when this server becomes the leader.
        """
        return self._now() - self._renewed.get(node, self._started)
