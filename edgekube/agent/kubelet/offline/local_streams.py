"""Implements the agent's side of the local API, which works without a server.

The local API is a small Kubernetes API on a loopback port, through which root can manage this node's pods.

The module streams the node's current objects and restarts pods. It passes other stream requests, such as logs
and exec, to the kubelet.
"""

import asyncio
from collections.abc import Iterator, Mapping

import msgspec
from msgspec.structs import replace

from edgekube.agent.kubelet.common.event_recorder import EventRecorder
from edgekube.agent.kubelet.common.gate_names import is_gate_pod
from edgekube.agent.kubelet.common.pod_spec import grace_of
from edgekube.agent.kubelet.pod.worker import PodWorker
from edgekube.agent.link import NodeLink
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.protocol.base import (
    NODE_OBJECTS,
    RESTART,
    STDOUT,
    Stream,
    StreamClosed,
    StreamHandler,
    StreamRequest,
)

REFRESH_SECONDS = 0.5
POLL_SECONDS = 0.1
HOLDER = "restart"


class LocalStreams:
    """Handles the stream requests that the agent receives from the local API process.

    That process serves a small Kubernetes API on a loopback port, which works without a server.
    """

    def __init__(
        self,
        link: NodeLink,
        *,
        workers: Mapping[str, PodWorker],
        kubelet_streams: StreamHandler,
        events: EventRecorder,
    ) -> None:
        self._link = link
        self._workers = workers
        self._kubelet_streams = kubelet_streams
        self._events = events
        self._cache = link.cache

    async def serve(self, request: StreamRequest, stream: Stream) -> None:
        """Serve one stream request from the local API process, such as a pod restart or a log request.

        Raises:
            StreamClosed: The request was rejected. The error contains the reason.
        """
        if request.kind == NODE_OBJECTS:
            await self._send_objects(stream)
        elif request.kind == RESTART:
            await self._restart(Key(request.namespace, request.pod))
        else:
            await self._kubelet_streams(request, stream)

    async def _send_objects(self, stream: Stream) -> None:
        """Stream updates of the node's cached objects as one line of JSON per change.

        Each line contains all objects of the resource types that changed.
        """
        sent: dict[str, list[object]] = {}
        while True:
            current: dict[str, list[object]] = {
                "pods": [*self._pods()],
                "nodes": [*self._node()],
                "events": [*self._link.events],
                "services": [*self._cache.services],
                "endpointslices": [*self._cache.endpoint_slices],
            }
            if changed := {plural: each for plural, each in current.items() if each != sent.get(plural)}:
                await stream.send(STDOUT, msgspec.json.encode(changed) + b"\n")
            sent = current
            await asyncio.sleep(REFRESH_SECONDS)

    def _pods(self) -> Iterator[core_v1.Pod]:
        workers = {
            key_of(each.pod): each
            for uid, each in self._workers.items()
            if not each.finished and not is_gate_pod(uid)
        }
        for key, worker in workers.items():
            # Streams identify a static pod by the UID of its mirror pod, if it has one.
            yield replace(
                self._cache.pods.get(key) or worker.pod, status=worker.state.status or worker.pod.status
            )

    def _node(self) -> Iterator[core_v1.Node]:
        if raw := self._link.reporter.reported_node:
            node = msgspec.json.decode(raw, type=core_v1.Node)
            yield replace(self._cache.nodes.get(key_of(node)) or node, status=node.status)

    async def _restart(self, key: Key) -> None:
        """Stop a pod's containers, and then let them start again."""
        worker = next(
            (each for each in self._workers.values() if each.active and key_of(each.pod) == key), None
        )
        if worker is None or worker.pod.spec.restart_policy != "Always":
            raise StreamClosed("only running pods with restartPolicy Always can be restarted on the board")
        self._events.pod_event(
            worker.pod, "Restarting", "Restarting the pod, as requested by a local command on the node"
        )
        worker.suspend(grace_of(worker.pod), holder=HOLDER)
        try:
            while worker.running and HOLDER in worker.suspensions:  # noqa: ASYNC110 - this wait is rare and short
                await asyncio.sleep(POLL_SECONDS)
        finally:
            worker.resume(HOLDER)
