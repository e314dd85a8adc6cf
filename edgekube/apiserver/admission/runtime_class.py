"""RuntimeClass: copies a class's overhead and scheduling constraints into Pods (KEP-688, KEP-894)."""

from collections.abc import Sequence

from edgekube.api import quantity
from edgekube.api.kinds.node_v1 import RUNTIME_CLASSES
from edgekube.api.resource import Key
from edgekube.apiserver.base.admission import Attributes, ObjectReader
from edgekube.lib.json_types import JsonObject


class RuntimeClass:
    """Sets the overhead, and merges node selector and tolerations."""

    verbs = frozenset({"create"})
    resources = frozenset({"pods"})

    def __init__(self, objects: ObjectReader) -> None:
        self._storage = objects

    async def admit(self, attributes: Attributes) -> None:
        """Raise Forbidden for an unknown class, or for a Pod that contradicts it."""
        spec = attributes.obj["spec"]
        name = spec.get("runtimeClassName")
        if not name:
            if spec.get("overhead"):
                raise attributes.forbid(
                    "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead"
                )
            return
        found = await self._storage.find(RUNTIME_CLASSES, Key("", name))
        if found is None:
            raise attributes.forbid(f'pod rejected: RuntimeClass "{name}" not found')
        self._overhead(attributes, spec, found)
        _schedule(attributes, spec, found.get("scheduling") or {})

    @staticmethod
    def _overhead(attributes: Attributes, spec: JsonObject, found: JsonObject) -> None:
        fixed = (found.get("overhead") or {}).get("podFixed") or {}
        if spec.get("overhead") and not _same(spec["overhead"], fixed):
            raise attributes.forbid(
                "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead"
                if fixed
                else "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead"
            )
        if fixed:
            spec["overhead"] = dict(fixed)


def _same(one: JsonObject, other: JsonObject) -> bool:
    return {name: quantity.parse(value) for name, value in one.items()} == {
        name: quantity.parse(value) for name, value in other.items()
    }


def _schedule(attributes: Attributes, spec: JsonObject, scheduling: JsonObject) -> None:
    wanted = scheduling.get("nodeSelector") or {}
    own = spec.get("nodeSelector") or {}
    for key, value in wanted.items():
        if own.get(key, value) != value:
            raise attributes.forbid(
                f"conflict: runtimeClass.scheduling.nodeSelector[{key}] = {value}; pod.spec.nodeSelector[{key}] = {own[key]}"
            )
    if wanted:
        spec["nodeSelector"] = {**own, **wanted}
    if tolerations := scheduling.get("tolerations"):
        spec["tolerations"] = merged(spec.get("tolerations") or (), tolerations)


def merged(own: Sequence[JsonObject], more: Sequence[JsonObject]) -> list[JsonObject]:
    """Return all tolerations, each once."""
    found = list(own)
    found += [toleration for toleration in more if toleration not in found]
    return found
