"""Limits the size of certain fields in namespaced objects, because they are expensive to process.

The cost of processing such a field grows with the number of pods, the number of nodes, or the size of another
field. Kubernetes has no such limits. edgekube needs them because one thread serves all namespaces, so one
expensive object would delay all of them.

A stored object that already exceeds a limit can still be updated, as long as the field does not grow.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from typing import Any, NamedTuple

from edgekube.api.errors import Cause
from edgekube.lib.json_types import JsonObject


class SizeLimit(NamedTuple):
    """The maximum size of one field of an object."""

    path: str
    """The dotted path of the field, such as "spec.tolerations"."""
    maximum: int
    """The largest allowed size, measured in `unit`."""
    unit: str = "values"
    """The key in MEASURES of the function that measures the field."""


def _values(field: Any) -> list[Any]:
    """Return all values that are nested in a field, at any depth."""
    found = [field]
    for value in found:
        if type(value) is dict:
            found += value.values()
        elif type(value) is list:
            found += value
    return found[1:]


def _objects(field: Any) -> list[JsonObject]:
    return [value for value in _values(field) if type(value) is dict]


def _peer_queries(spec: JsonObject) -> int:
    """Return how many times, at most, the list of pods is searched to resolve a NetworkPolicy.

    A rule needs one search for each peer that is not an `ipBlock`, and at least one. These searches are
    repeated for each named port of the rule.
    """
    return sum(
        max(sum("ipBlock" not in peer for peer in rule.get(peers, ())), 1)
        * (1 + sum(isinstance(port.get("port"), str) for port in rule.get("ports", ())))
        for direction, peers in (("ingress", "from"), ("egress", "to"))
        for rule in spec.get(direction, ())
    )


def _length_of(name: str) -> Callable[[Any], int]:
    """Return a function that measures the total length of the values stored under the key `name`.

    The returned function takes a JSON value and finds the key in all objects nested in that value. Only
    strings and lists are counted.
    """
    return lambda field: sum(
        len(each[name]) for each in _objects(field) if isinstance(each.get(name), (str, list))
    )


MEASURES: Mapping[str, Callable[[Any], int]] = {
    "items": len,
    "values": lambda field: len(_values(field)),
    "terms and expressions": lambda field: len(_objects(field)),
    "matchExpressions": _length_of("matchExpressions"),
    "characters of CEL": _length_of("expression"),
    "hosts of certificates": lambda spec: sum(
        len(each.get("hosts") or spec.get("rules", ())) for each in spec.get("tls", ())
    ),
    "exceptions": _length_of("except"),
    "combinations of peer and named port": _peer_queries,
}
MAX_VALUES = 20_000
_METADATA = (
    SizeLimit("metadata.labels", 1024, "items"),
    SizeLimit("metadata.managedFields", 2048, "items"),
    SizeLimit("metadata.finalizers", 256, "items"),
    SizeLimit("metadata.ownerReferences", 2048, "items"),
)
_SPEC = SizeLimit("spec", MAX_VALUES)
_SELECTOR = SizeLimit("spec.selector", 256)
_CLAIM = (_SPEC, SizeLimit("spec", 16 << 10, "characters of CEL"))
_DATA = tuple(SizeLimit(name, MAX_VALUES, "items") for name in ("data", "binaryData"))


def _pod(spec: str) -> Iterator[SizeLimit]:
    """Yield the field size limits for an object that has a PodSpec at the dotted path `spec`."""
    yield _SPEC
    yield SizeLimit(f"{spec}.affinity.nodeAffinity", 256, "terms and expressions")
    yield SizeLimit(f"{spec}.affinity.nodeAffinity", 4096)
    yield SizeLimit(f"{spec}.affinity.podAffinity", 256)
    yield SizeLimit(f"{spec}.affinity.podAntiAffinity", 256)
    yield SizeLimit(f"{spec}.topologySpreadConstraints", 128)
    yield SizeLimit(f"{spec}.tolerations", 128, "items")


LIMITS: Mapping[str, Sequence[SizeLimit]] = {
    "Pod": tuple(_pod("spec")),
    **dict.fromkeys(
        ("Deployment", "ReplicaSet", "ReplicationController", "StatefulSet", "DaemonSet", "Job"),
        (*_pod("spec.template.spec"), _SELECTOR),
    ),
    "CronJob": tuple(_pod("spec.jobTemplate.spec.template.spec")),
    "Service": (
        _SPEC,
        _SELECTOR,
        SizeLimit("spec.ports", 2048, "items"),
        SizeLimit("spec.loadBalancerSourceRanges", 1024, "items"),
    ),
    "NetworkPolicy": (
        _SPEC,
        SizeLimit("spec", 512, "combinations of peer and named port"),
        SizeLimit("spec", 256, "exceptions"),
        SizeLimit("spec", 512, "matchExpressions"),
    ),
    "Ingress": (_SPEC, SizeLimit("spec.tls", 256, "items"), SizeLimit("spec", 4096, "hosts of certificates")),
    "HorizontalPodAutoscaler": (_SPEC, SizeLimit("spec.metrics", 128, "items")),
    "ResourceClaim": _CLAIM,
    "ResourceClaimTemplate": _CLAIM,
    "Role": (SizeLimit("rules", MAX_VALUES),),
    "RoleBinding": (SizeLimit("subjects", MAX_VALUES),),
    "ServiceAccount": (SizeLimit("secrets", 1024, "items"), SizeLimit("imagePullSecrets", 256, "items")),
    "ConfigMap": _DATA,
    "Secret": _DATA,
}


def oversized(kind: str, tree: JsonObject, *, old: JsonObject | None) -> Cause | None:
    """Find the first field that exceeds its size limit and is larger than before.

    Args:
        kind: The kind of a built-in object, such as "Pod".
        tree: The normalized object.
        old: The stored object, or None if the object is new.

    Returns:
        The error for that field, or None if there is no such field.
    """
    for path, maximum, unit in (*_METADATA, *LIMITS.get(kind, (_SPEC, _SELECTOR))):
        if (field := _at(tree, path)) and (size := MEASURES[unit](field)) > maximum:
            before = _at(old, path)
            if not before or size > MEASURES[unit](before):
                return Cause(
                    "FieldValueTooMany", f"Too many: {size}: must have at most {maximum} {unit}", path
                )
    return None


def _at(tree: Any, path: str) -> Any:
    """Return the value at a dotted path, or None if it is missing."""
    for name in _names(path):
        if not tree:
            return None
        tree = tree.get(name)
    return tree


@cache
def _names(path: str) -> Sequence[str]:
    return path.split(".")
