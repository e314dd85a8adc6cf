"""Admission of pods by what their Node says: PodTopologyLabels, PodResizeValidator, NodeDeclaredFeatureValidator."""

from collections.abc import Iterator

import msgspec

from edgekube.api.helpers.node_features import RESIZE_INIT_CONTAINERS, RESIZE_POD_LEVEL
from edgekube.api.helpers.pod_resources import amounts, of_pod
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.resource import Key
from edgekube.api.types.meta_v1 import ObjectMeta
from edgekube.apiserver.base.admission import Attributes, ObjectReader
from edgekube.lib.json_types import JsonObject

TOPOLOGY_LABELS = ("topology.kubernetes.io/zone", "topology.kubernetes.io/region")


class _Labelled(msgspec.Struct):
    metadata: ObjectMeta


async def topology_labels(objects: ObjectReader, node: str) -> dict[str, str]:
    """Return the labels that pods get from their node, so that the downward API tells where they run (KEP-4742)."""
    found = await objects.find_as(NODES, Key("", node), shape=_Labelled)
    labels = found.metadata.labels if found else {}
    return {name: labels[name] for name in TOPOLOGY_LABELS if name in labels}


class PodTopologyLabels:
    """Labels pods that are made with a nodeName; others are labelled when they are bound."""

    verbs = frozenset({"create"})
    resources = frozenset({"pods"})

    def __init__(self, objects: ObjectReader) -> None:
        self._objects = objects

    async def admit(self, attributes: Attributes) -> None:
        """Copy zone and region."""
        node = attributes.obj["spec"].get("nodeName")
        if node and (labels := await topology_labels(self._objects, node)):
            attributes.obj["metadata"].setdefault("labels", {}).update(labels)


class PodResize:
    """Refuses a resize that the pod's node can never grant."""

    verbs = frozenset({"update"})
    resources = frozenset({"pods"})

    def __init__(self, objects: ObjectReader) -> None:
        self._objects = objects

    async def validate(self, attributes: Attributes) -> None:
        """Raise Forbidden when the node is too small, or its agent too old."""
        if attributes.subresource != "resize" or attributes.old is None:
            return
        spec = attributes.obj["spec"]
        before = attributes.old["spec"]
        node = await self._objects.find(NODES, Key("", spec.get("nodeName", "")))
        if node is None or spec == before:
            return
        status = node.get("status", {})
        if lacking := sorted(set(_features(spec, before)) - set(status.get("declaredFeatures", ()))):
            raise attributes.forbid(
                f'pod update requires features {", ".join(lacking)} which are not available on node "{spec["nodeName"]}"'
            )
        wanted = of_pod(spec, "requests")
        there = amounts(status.get("allocatable"))
        short = [
            f"{name}, requested: {int(wanted[name] * unit)}, allocatable: {int(there[name] * unit)}"
            for name, unit in (("cpu", 1000), ("memory", 1))
            if name in wanted and name in there and wanted[name] > there[name]
        ]
        if short:
            raise attributes.forbid(f"node didn't have enough allocatable resources: {'; '.join(short)}")


def _features(spec: JsonObject, before: JsonObject) -> Iterator[str]:
    if spec.get("resources") != before.get("resources"):
        yield RESIZE_POD_LEVEL
    for one, had in zip(spec.get("initContainers", ()), before.get("initContainers", ()), strict=False):
        if one != had and one.get("restartPolicy") != "Always":
            yield RESIZE_INIT_CONTAINERS
