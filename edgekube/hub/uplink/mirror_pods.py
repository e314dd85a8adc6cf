"""Creates mirror pods, by which the API shows static pods; created with the node's own rights."""

from dataclasses import dataclass, field

import msgspec

from edgekube.api.errors import StatusError
from edgekube.api.helpers.annotations import (
    CONFIG_HASH_ANNOTATION,
    CONFIG_SOURCE_ANNOTATION,
    MIRROR_ANNOTATION,
)
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, meta_v1
from edgekube.control.informer import Informers
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter
from edgekube.hub.node_clients import REFUSALS, NodeClients, RefusalLog
from edgekube.hub.uplink.acknowledgment import MarkWritten, PendingLimit
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.transport.wire import MirrorPod

MAX_PENDING_PER_NODE = 500
"""Unwritten mirror pods of one node; more wait for the node to repeat them."""

NodePodKey = tuple[str, str, str]
"""Node, namespace and name."""


@dataclass(slots=True)
class _PendingPod:
    pod: core_v1.Pod
    seqs: list[int] = field(default_factory=list)


class MirrorPodWriter:
    """Creates mirror pods; the node repeats requests that failed."""

    def __init__(self, clients: NodeClients, informers: Informers, mark_written: MarkWritten) -> None:
        self._clients = clients
        self._mark_written = mark_written
        self._refusals = RefusalLog()
        self._pods = informers.of(core.PODS)
        self._nodes = informers.of(core.NODES)
        self._pending: dict[NodePodKey, _PendingPod] = {}
        self._places = PendingLimit(MAX_PENDING_PER_NODE)
        self.controller: Controller[NodePodKey] = Controller("hub-mirrors", self, workers=16)
        self.controller.wait_for(self._pods)
        self.controller.wait_for(self._nodes)

    def enqueue(self, node: str, seq: int, body: MirrorPod) -> None:
        """Queue a report; a malformed one is dropped."""
        try:
            pod = decode_json(body.raw, core_v1.Pod)
        except MalformedData as error:
            self._refusals.add(node, error)
            self._mark_written(node, (seq,))
            return
        key = (node, pod.metadata.namespace, pod.metadata.name)
        known = self._pending.get(key)
        if known is None and not self._places.take(node):
            return
        self._pending[key] = _PendingPod(pod, [*(known.seqs if known else ()), seq])
        self.controller.queue.add(key)

    async def reconcile(self, key: NodePodKey) -> float | None:
        """Create one."""
        waiting = self._pending.pop(key, None)
        if waiting is None:
            return None
        self._places.free(key[0])
        node = self._nodes.get(Key("", key[0]))
        if node is not None and self._pods.get(key_of(waiting.pod)) is None:
            try:
                writer = ObjectWriter(self._clients(key[0]), self._pods)
                await writer.create(mirror_pod(waiting.pod, node))
            except (StatusError, *REFUSALS) as error:
                self._refusals.add(key[0], error)
        self._mark_written(key[0], waiting.seqs)
        return None


def mirror_pod(pod: core_v1.Pod, node: core_v1.Node) -> core_v1.Pod:
    """Return the mirror of a node's static pod: bound to that node, owned by it, whatever was sent."""
    meta = pod.metadata
    owner = meta_v1.OwnerReference(
        api_version="v1", kind="Node", name=node.metadata.name, uid=node.metadata.uid, controller=True
    )
    digest = meta.annotations.get(CONFIG_HASH_ANNOTATION, meta.uid)
    return core_v1.Pod(
        metadata=meta_v1.ObjectMeta(
            name=meta.name,
            namespace=meta.namespace,
            labels=meta.labels,
            owner_references=(owner,),
            annotations={
                **meta.annotations,
                CONFIG_SOURCE_ANNOTATION: "file",
                CONFIG_HASH_ANNOTATION: digest,
                MIRROR_ANNOTATION: digest,
            },
        ),
        spec=msgspec.structs.replace(pod.spec, node_name=node.metadata.name, affinity=None),
    )
