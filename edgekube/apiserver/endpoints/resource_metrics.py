"""Serves the metrics.k8s.io API.

On each read, NodeMetrics and PodMetrics are built from the statistics that the nodes have reported.
"""

from collections.abc import Awaitable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Annotated

import msgspec

from edgekube.api.kinds.core_v1 import NODES, PODS
from edgekube.api.kinds.metrics_v1beta1 import POD_METRICS
from edgekube.api.resource import AnyResource
from edgekube.apiserver.base.request import Response
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.cache import CacheEntry
from edgekube.apiserver.cache.lists import list_of
from edgekube.apiserver.endpoints.list_watch import selection_of
from edgekube.apiserver.endpoints.request_context import RequestContext, VerbHandler
from edgekube.apiserver.registry import errors
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.json_types import JsonObject
from edgekube.lib.tasks import gather

WINDOW = "15s"
"""The period over which agents measure rates."""
NODES_AT_ONCE = 32

_Amount = Annotated[int, msgspec.Meta(ge=0, le=1 << 50)]
"""A bounded value. A single value that clients cannot parse would break the list of all nodes or pods."""


class _Cpu(msgspec.Struct, rename="camel"):
    usage_nano_cores: _Amount
    time: Annotated[datetime, msgspec.Meta(tz=True)]


class _Memory(msgspec.Struct, rename="camel"):
    working_set_bytes: _Amount


class _Usage(msgspec.Struct):
    cpu: _Cpu
    memory: _Memory
    name: Annotated[str, msgspec.Meta(max_length=63)] = ""

    def tree(self) -> JsonObject:
        return {
            "cpu": f"{self.cpu.usage_nano_cores}n",
            "memory": f"{self.memory.working_set_bytes // 1024}Ki",
        }


class _PodReference(msgspec.Struct):
    namespace: str
    name: str


class _PodStats(msgspec.Struct, rename="camel"):
    pod_ref: _PodReference
    cpu: _Cpu
    containers: list[_Usage]


class _Summary(msgspec.Struct):
    node: _Usage
    pods: list[_PodStats] = []


def metrics_of(
    resource: AnyResource, summary: bytes, *, entries: Sequence[CacheEntry]
) -> Iterator[tuple[str, bytes]]:
    """Yield the NodeMetrics of a node, or the PodMetrics of each of its pods.

    Each result is a pair of the object's path (`namespace/name` or `name`) and its metrics as JSON. Nothing
    is yielded if the summary is malformed. Pods that are not in the summary are skipped.

    Args:
        resource: NodeMetrics or PodMetrics.
        summary: The node's statistics, in the format of the kubelet summary API.
        entries: The cache entry of the node, or the cache entries of the pods that are bound to the node.
    """
    try:
        stats = decode_json(summary, _Summary)
    except MalformedData:
        return
    pods = {(pod.pod_ref.namespace, pod.pod_ref.name): pod for pod in stats.pods}
    for entry in entries:
        if resource is not POD_METRICS:
            metrics: JsonObject = {
                "timestamp": stats.node.cpu.time,
                "window": WINDOW,
                "usage": stats.node.tree(),
            }
        elif pod := pods.get((entry.namespace, entry.name)):
            containers = [{"name": each.name, "usage": each.tree()} for each in pod.containers]
            metrics = {"timestamp": pod.cpu.time, "window": WINDOW, "containers": containers}
        else:
            continue
        meta = {
            "name": entry.name,
            "namespace": entry.namespace,
            "creationTimestamp": metrics["timestamp"],
            "labels": entry.labels,
        }
        head = {
            "kind": resource.kind,
            "apiVersion": resource.api_version,
            "metadata": {k: v for k, v in meta.items() if v},
        }
        yield entry.path, msgspec.json.encode(head | metrics)


async def _selected(context: RequestContext) -> list[bytes]:
    """Return the metrics of the pods or nodes that the request selects."""
    target = context.target
    services = context.services
    measured = RequestTarget(PODS if target.resource is POD_METRICS else NODES, target.namespace, target.name)
    selection = selection_of(target, context.query)
    by_node: dict[str, list[CacheEntry]] = {}
    for entry in await services.list_watch.entries(replace(selection, target=measured)):
        by_node.setdefault(entry.fields.get("spec.nodeName", entry.name), []).append(entry)

    async def read(node: str) -> list[tuple[str, bytes]]:
        summary = services.summaries(node)
        if isinstance(summary, Awaitable):
            summary = await summary
        return list(metrics_of(target.resource, summary or b"", entries=by_node[node]))

    nodes = list(by_node)
    results = list[tuple[str, bytes]]()
    for start in range(0, len(nodes), NODES_AT_ONCE):
        for node_results in await gather(*map(read, nodes[start : start + NODES_AT_ONCE])):
            results += node_results
    return [raw for _path, raw in sorted(results)]


async def _get(context: RequestContext) -> Response:
    for raw in await _selected(context):
        return Response(body=raw)
    raise errors.not_found(context.target.resource, context.target.name)


async def _list(context: RequestContext) -> Response:
    return list_of(context.target.resource, await _selected(context))


VERBS: Mapping[str, VerbHandler] = {"get": _get, "list": _list}
