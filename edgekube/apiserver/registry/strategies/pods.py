"""Defines the pod strategies for label keys and for the `resize` and `ephemeralcontainers` subresources.

The module follows pkg/registry/core/pod in Kubernetes.
"""

from collections.abc import Iterator

from edgekube.api.defaults.pod import pod_level_resources
from edgekube.api.resource import AnyResource
from edgekube.lib.json_types import JsonObject

RESIZABLE_FIELDS = ("resources", "resizePolicy")
CONTAINER_LISTS = ("containers", "initContainers")


def merge_label_keys(pod: JsonObject) -> None:
    """Merge a new pod's matchLabelKeys and mismatchLabelKeys into their label selectors.

    See KEP-3633 and KEP-3243.
    """
    spec = pod["spec"]
    labels = pod["metadata"].get("labels", {})
    if "affinity" not in spec and "topologySpreadConstraints" not in spec:
        return
    for term in _terms(spec):
        expressions = [
            {"key": key, "operator": operator, "values": [labels[key]]}
            for field, operator in (("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn"))
            for key in term.get(field, ())
            if key in labels
        ]
        if expressions and (selector := term.get("labelSelector")) is not None:
            existing = selector.get("matchExpressions", [])
            selector["matchExpressions"] = existing + [each for each in expressions if each not in existing]


def _terms(spec: JsonObject) -> Iterator[JsonObject]:
    yield from spec.get("topologySpreadConstraints", ())
    for field in ("podAffinity", "podAntiAffinity"):
        terms = spec.get("affinity", {}).get(field, {})
        yield from terms.get("requiredDuringSchedulingIgnoredDuringExecution", ())
        for weighted in terms.get("preferredDuringSchedulingIgnoredDuringExecution", ()):
            yield weighted["podAffinityTerm"]


def prepare_resize(_resource: AnyResource, new: JsonObject, old: JsonObject) -> None:
    """Let a write to a pod's `resize` subresource change only resources and resize policies (KEP-1287).

    If the update changes the list of containers, the changed list is kept so that validation can reject it.

    Args:
        new: The pod from the request. It is overwritten with the pod to store.
        old: The stored pod before the update.
    """
    desired = new.get("spec") or {}
    spec = {name: value for name, value in old["spec"].items() if name != "resources"}
    if "resources" in desired:
        pod_level_resources(desired)
        spec["resources"] = desired["resources"]
    for field in CONTAINER_LISTS:
        before = old["spec"].get(field) or []
        after = desired.get(field) or []
        if [one.get("name") for one in before] != [one.get("name") for one in after]:
            spec[field] = after
        elif before:
            spec[field] = [_resized(one, desired) for one, desired in zip(before, after, strict=True)]
    _replace_spec(new, old, spec)


def prepare_ephemeral(_resource: AnyResource, new: JsonObject, old: JsonObject) -> None:
    """Let a write to a pod's `ephemeralcontainers` subresource change only the ephemeral containers.

    Args:
        new: The pod from the request. It is overwritten with the pod to store.
        old: The stored pod before the update.
    """
    spec = dict(old["spec"])
    if containers := (new.get("spec") or {}).get("ephemeralContainers"):
        spec["ephemeralContainers"] = containers
    else:
        spec.pop("ephemeralContainers", None)
    _replace_spec(new, old, spec)


def _resized(container: JsonObject, desired: JsonObject) -> JsonObject:
    unchanged = {name: value for name, value in container.items() if name not in RESIZABLE_FIELDS}
    return unchanged | {name: desired[name] for name in RESIZABLE_FIELDS if name in desired}


def _replace_spec(new: JsonObject, old: JsonObject, spec: JsonObject) -> None:
    """Overwrite the pod `new` with a copy of `old` that has the given `spec`.

    Only the managedFields of `new` are kept. The generation is incremented if the spec has changed.
    """
    fields = dict(old["metadata"])
    if "managedFields" in new["metadata"]:
        fields["managedFields"] = new["metadata"]["managedFields"]
    if spec != old["spec"]:
        fields["generation"] = fields.get("generation", 0) + 1
    new.clear()
    new.update({**old, "metadata": fields, "spec": spec})
