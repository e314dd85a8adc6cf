"""Creates the mirror pods that represent static pods in the API, with the permissions of their node."""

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
from edgekube.client.control.informer import Informers
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.protocol.wire import MirrorPod
from edgekube.server.hub.node_clients import PERMANENT_ERRORS, NodeClients, RejectionLog
from edgekube.server.hub.sessions.registry import ReportId
from edgekube.server.hub.uplink.confirmation import MarkWritten, PendingLimit, add_report_id

MAX_PENDING_PER_NODE = 500
"""The maximum number of unwritten mirror pods of one node.

Further reports are dropped, and the node repeats them later.
"""

NodePodKey = tuple[str, str, str]
"""The node name, the pod's namespace and the pod's name."""


@dataclass(slots=True)
class _PendingPod:
    pod: core_v1.Pod
    report_ids: list[ReportId] = field(default_factory=list)


class MirrorPodWriter:
    """Creates the mirror pods that nodes request. If a request fails, the node repeats it."""

    def __init__(self, clients: NodeClients, informers: Informers, mark_written: MarkWritten) -> None:
        self._clients = clients
        self._mark_written = mark_written
        self._rejections = RejectionLog()
        self._pods = informers.of(core.PODS)
        self._nodes = informers.of(core.NODES)
        self._pending: dict[NodePodKey, _PendingPod] = {}
        self._pending_limit = PendingLimit(MAX_PENDING_PER_NODE)
        self.controller: Controller[NodePodKey] = Controller("hub-mirrors", self, workers=16)
        self.controller.wait_for(self._pods)
        self.controller.wait_for(self._nodes)
        self.controller.report_errors_on(informers.errors, lambda key: self._nodes.get(Key("", key[0])))

    def enqueue(self, node: str, report_id: ReportId, body: MirrorPod) -> None:
        """Queue a mirror pod for creation. A malformed pod is logged and dropped.

        Args:
            node: The name of the node that sent the report.
            report_id: The ID of the report, which is confirmed to the node after the write.
            body: The report, which contains the static pod as JSON.
        """
        try:
            pod = decode_json(body.raw, core_v1.Pod)
        except MalformedData as error:
            self._rejections.add(node, error)
            self._mark_written(node, (report_id,))
            return
        key = (node, pod.metadata.namespace, pod.metadata.name)
        known = self._pending.get(key)
        if known is None and not self._pending_limit.take(node):
            return
        report_ids = known.report_ids if known else []
        add_report_id(report_ids, report_id)
        self._pending[key] = _PendingPod(pod, report_ids)
        self.controller.queue.add(key)

    async def reconcile(self, key: NodePodKey) -> float | None:
        """Create a mirror pod that a node has requested, unless the pod already exists.

        The node then receives a confirmation of its request.
        """
        pending = self._pending.pop(key, None)
        if pending is None:
            return None
        self._pending_limit.free(key[0])
        node = self._nodes.get(Key("", key[0]))
        if node is not None and self._pods.get(key_of(pending.pod)) is None:
            try:
                writer = ObjectWriter(self._clients(key[0]), self._pods)
                await writer.create(mirror_pod(pending.pod, node))
            except (StatusError, *PERMANENT_ERRORS) as error:
                self._rejections.add(key[0], error)
        self._mark_written(key[0], pending.report_ids)
        return None


def mirror_pod(pod: core_v1.Pod, node: core_v1.Node) -> core_v1.Pod:
    """Build the mirror pod of a static pod.

    The mirror pod is always bound to `node` and owned by it, regardless of what the node sent.
    """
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
