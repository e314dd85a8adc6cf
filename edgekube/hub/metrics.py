"""Writes metrics.k8s.io objects from nodes' summaries: a NodeMetrics, and a PodMetrics for each pod."""

import logging
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from edgekube.api.errors import NotFound, StatusError
from edgekube.api.kinds.metrics_v1beta1 import NODE_METRICS, POD_METRICS
from edgekube.api.resource import AnyResource, Key
from edgekube.client.typed import Client
from edgekube.control.clock import format_time, parse_time
from edgekube.hub.node_clients import REFUSALS, RefusalLog
from edgekube.lib.decoding import decode_json

log = logging.getLogger(__name__)

PodLabels = Callable[[str, Key], Mapping[str, str] | None]
"""Returns the labels of a pod that runs on a node, None when none of that name does."""
NodeLabels = Callable[[str], Mapping[str, str]]
WINDOW = "15s"
"""The period rates are taken over, as agents report."""
MAX_AMOUNT = 1 << 50
"""These objects have no schema: one value that clients cannot read would spoil the lists of all nodes and pods."""


class MetricsWriter:
    """Writes the metrics of a summary, and deletes those of pods that are no longer in it."""

    def __init__(self, client: Client, pod_labels: PodLabels, node_labels: NodeLabels) -> None:
        self._client, self._refusals = client, RefusalLog()
        self._pod_labels, self._node_labels = pod_labels, node_labels
        self._pods: dict[str, frozenset[Key]] = {}

    async def write(self, node: str, summary: bytes) -> None:
        """Take one node's summary; a malformed one is dropped."""
        try:
            labels = self._node_labels(node)
            objects = list(metrics_from_summary(node, labels, decode_json(summary), self._pod_labels))
        except REFUSALS as error:
            self._refusals.add(node, error)
            return
        for resource, obj in objects:
            await self._put(resource, obj)
        pods = frozenset(
            Key(o["metadata"]["namespace"], o["metadata"]["name"]) for r, o in objects if r is POD_METRICS
        )
        for key in self._pods.get(node, frozenset()) - pods:
            try:
                await self._client.delete(POD_METRICS, key)
            except NotFound:
                continue
        self._pods[node] = pods

    async def _put(self, resource: AnyResource, obj: dict[str, Any]) -> None:
        try:
            try:
                await self._client.update(resource, obj)
            except NotFound:
                await self._client.create(resource, obj)
        except StatusError as error:
            # E.g. the namespace is being deleted: there is nothing to measure any more.
            log.debug("metrics of %s: %s", obj["metadata"]["name"], error)


def metrics_from_summary(
    node: str, node_labels: Mapping[str, str], summary: Mapping[str, Any], pod_labels: PodLabels
) -> Iterator[tuple[AnyResource, dict[str, Any]]]:
    """Yield the objects a summary stands for; they have the labels of their node or pod, to be selected by."""
    whole = summary["node"]
    yield (
        NODE_METRICS,
        {
            "apiVersion": NODE_METRICS.api_version,
            "kind": NODE_METRICS.kind,
            "metadata": {"name": node, **({"labels": dict(node_labels)} if node_labels else {})},
            "timestamp": _time(whole),
            "window": WINDOW,
            "usage": _usage(whole),
        },
    )
    said = {Key(pod["podRef"]["namespace"], pod["podRef"]["name"]): pod for pod in summary.get("pods", ())}
    for key, pod in said.items():
        labels = pod_labels(node, key)
        if labels is None:
            continue
        yield (
            POD_METRICS,
            {
                "apiVersion": POD_METRICS.api_version,
                "kind": POD_METRICS.kind,
                "metadata": _metadata(key, labels),
                "timestamp": _time(pod),
                "window": WINDOW,
                "containers": [{"name": str(c["name"]), "usage": _usage(c)} for c in pod["containers"]],
            },
        )


def _metadata(key: Key, labels: Mapping[str, str]) -> dict[str, Any]:
    return {"name": key.name, "namespace": key.namespace, **({"labels": dict(labels)} if labels else {})}


def _usage(part: Mapping[str, Any]) -> dict[str, str]:
    cpu, memory = (
        max(0, min(int(each), MAX_AMOUNT))
        for each in (part["cpu"]["usageNanoCores"], part["memory"]["workingSetBytes"])
    )
    return {"cpu": f"{cpu}n", "memory": f"{memory // 1024}Ki"}


def _time(part: Mapping[str, Any]) -> str:
    return format_time(parse_time(part["cpu"]["time"]))
