"""Leases of pods with `edgekube.io/when-cut-off: stop`. In memory: a new hub takes them all for just renewed."""

import asyncio

import msgspec

from edgekube.api.edge.offline_pods import stops_when_cut_off
from edgekube.api.kinds.core_v1 import PODS
from edgekube.control.index import node_of
from edgekube.control.informer import Informers


class PodLeases:
    """Renews the leases of a node's pods at its request. A node counts from before it asked, so it is never later."""

    def __init__(self, informers: Informers) -> None:
        self._synced = informers.of(PODS).synced
        self._pods = informers.index(PODS, node_of)
        self._now = asyncio.get_running_loop().time
        self._started = self._now()
        self._renewed: dict[str, float] = {}

    async def handle(self, node: str, _body: bytes) -> bytes:
        """Return the uids of the pods that may run on."""
        await self._synced.wait()
        uids = [
            pod.metadata.uid
            for pod in self._pods.of(node)
            if stops_when_cut_off(pod) and not pod.metadata.deletion_timestamp
        ]
        if uids:
            self._renewed[node] = self._now()
        return msgspec.msgpack.encode(uids)

    def age(self, node: str) -> float:
        """Return the seconds since the last renewal for a node."""
        return self._now() - self._renewed.get(node, self._started)
