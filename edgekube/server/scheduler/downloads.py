"""Remember which nodes have downloaded the images for pods that an update is about to create.

The old pod may provide the DNS or the connection that a pull needs. Its replacement therefore goes to the
node that already has the images. A ConfigMap keeps this knowledge across a restart of the server.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress

import msgspec

from edgekube.api.edge.pod_rollouts import labeled_revision, update_condition, update_of
from edgekube.api.errors import NotFound
from edgekube.api.kinds.core_v1 import CONFIG_MAPS
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.typed import Client

MAX_REVISIONS = 256
"""The number of revisions that are remembered. A deleted workload leaves its entry behind."""
STORED = Key("kube-system", "edgekube-downloads")
"""The ConfigMap that exists while any download is unused."""

_Entries = list[tuple[tuple[str, str], dict[str, str]]]


class Downloads:
    """The finished downloads that no new pod has used yet."""

    def __init__(self) -> None:
        self._nodes: dict[tuple[str, str], dict[str, str]] = {}
        self.changed = asyncio.Event()

    def encode(self) -> str:
        """Return the text from which `restore` recovers the downloads, or "" if there are none."""
        entries = [(key, nodes) for key, nodes in self._nodes.items() if nodes]
        return msgspec.json.encode(entries).decode() if entries else ""

    def restore(self, text: str) -> None:
        """Add the downloads that an earlier scheduler has stored. A damaged text is ignored."""
        with suppress(msgspec.DecodeError):
            for key, nodes in msgspec.json.decode(text, type=_Entries)[-MAX_REVISIONS:]:
                self._nodes.setdefault(key, {}).update(nodes)

    def observe(self, pod: core_v1.Pod, *, is_new: bool) -> None:
        """Record the download that the node of a pod reports, if there is one.

        A terminating pod counts only if it `is_new` to this scheduler, so that a download is not used twice.
        """
        update = update_of(pod)
        if update is None or not update.keeps_node or (pod.metadata.deletion_timestamp and not is_new):
            return
        condition = update_condition(pod)
        if condition is None or condition.status != "True":
            return
        key = (pod.metadata.namespace, update.revision)
        self._nodes.setdefault(key, {})[pod.metadata.uid] = pod.spec.node_name
        self.changed.set()
        if len(self._nodes) > MAX_REVISIONS:
            del self._nodes[next(iter(self._nodes))]

    def nodes_for(self, pod: core_v1.Pod) -> Mapping[str, str]:
        """Return the nodes that have the images of a new pod, by the UID of the old pod on each."""
        return self._nodes.get(_key(pod), {})

    def use(self, pod: core_v1.Pod, node: str) -> None:
        """Record that a new pod was placed on a node, so that further replicas go elsewhere."""
        nodes = self._nodes.get(_key(pod), {})
        if uid := next((uid for uid, name in nodes.items() if name == node), ""):
            del nodes[uid]
            self.changed.set()


class DownloadStore:
    """Keeps the downloads in the ConfigMap `STORED`."""

    def __init__(self, client: Client, downloads: Downloads) -> None:
        self._client = client
        self._downloads = downloads
        self._stored = ""

    async def load(self) -> None:
        """Restore the downloads. Call this before any pod is scheduled."""
        with suppress(NotFound):
            self._stored = (await self._client.get(CONFIG_MAPS, STORED)).data.get("downloads", "")
            self._downloads.restore(self._stored)

    async def run(self) -> None:
        """Store each change until the task is canceled."""
        while True:
            self._downloads.changed.clear()
            if (text := self._downloads.encode()) != self._stored:
                await self._write(text)
                self._stored = text
            await self._downloads.changed.wait()

    async def _write(self, text: str) -> None:
        if not text:
            with suppress(NotFound):
                await self._client.delete(CONFIG_MAPS, STORED)
            return
        data = {"downloads": text}
        try:
            await self._client.patch(CONFIG_MAPS, STORED, {"data": data})
        except NotFound:
            meta = meta_v1.ObjectMeta(name=STORED.name, namespace=STORED.namespace)
            await self._client.create(CONFIG_MAPS, core_v1.ConfigMap(metadata=meta, data=data))


def _key(pod: core_v1.Pod) -> tuple[str, str]:
    return pod.metadata.namespace, labeled_revision(pod)
