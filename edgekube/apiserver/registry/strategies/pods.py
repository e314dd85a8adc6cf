"""Strategies of pods: selectors of new ones, and the subresources `resize` and `ephemeralcontainers` (pkg/registry/core/pod)."""

from collections.abc import Iterator

from edgekube.api.defaults.pod import pod_level_resources
from edgekube.api.resource import AnyResource
from edgekube.lib.json_types import JsonObject

RESIZED = ("resources", "resizePolicy")
LISTS = ("containers", "initContainers")


def merge_label_keys(pod: JsonObject) -> None:
    """Add a new pod's values of matchLabelKeys and mismatchLabelKeys to their selectors (KEP-3633, KEP-3243)."""
    spec = pod["spec"]
    labels = pod["metadata"].get("labels", {})
    if "affinity" not in spec and "topologySpreadConstraints" not in spec:
        return
    for term in _terms(spec):
        more = [
            {"key": key, "operator": operator, "values": [labels[key]]}
            for field, operator in (("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn"))
            for key in term.get(field, ())
            if key in labels
        ]
        if more and (selector := term.get("labelSelector")) is not None:
            had = selector.get("matchExpressions", [])
            selector["matchExpressions"] = had + [each for each in more if each not in had]


def _terms(spec: JsonObject) -> Iterator[JsonObject]:
    yield from spec.get("topologySpreadConstraints", ())
    for field in ("podAffinity", "podAntiAffinity"):
        terms = spec.get("affinity", {}).get(field, {})
        yield from terms.get("requiredDuringSchedulingIgnoredDuringExecution", ())
        for weighted in terms.get("preferredDuringSchedulingIgnoredDuringExecution", ()):
            yield weighted["podAffinityTerm"]


def prepare_resize(_row: AnyResource, new: JsonObject, old: JsonObject) -> None:
    """Keep of a write to `/resize` what containers ask for (KEP-1287); other containers are left for validation to see."""
    desired = new.get("spec") or {}
    spec = {name: value for name, value in old["spec"].items() if name != "resources"}
    if "resources" in desired:
        pod_level_resources(desired)
        spec["resources"] = desired["resources"]
    for field in LISTS:
        before = old["spec"].get(field) or []
        after = desired.get(field) or []
        if [one.get("name") for one in before] != [one.get("name") for one in after]:
            spec[field] = after
        elif before:
            spec[field] = [_resized(one, desired) for one, desired in zip(before, after, strict=True)]
    _take(new, old, spec)


def prepare_ephemeral(_row: AnyResource, new: JsonObject, old: JsonObject) -> None:
    """Keep of a write to `/ephemeralcontainers` these containers."""
    spec = dict(old["spec"])
    if visitors := (new.get("spec") or {}).get("ephemeralContainers"):
        spec["ephemeralContainers"] = visitors
    else:
        spec.pop("ephemeralContainers", None)
    _take(new, old, spec)


def _resized(container: JsonObject, desired: JsonObject) -> JsonObject:
    kept = {name: value for name, value in container.items() if name not in RESIZED}
    return kept | {name: desired[name] for name in RESIZED if name in desired}


def _take(new: JsonObject, old: JsonObject, spec: JsonObject) -> None:
    """Make `new` the old pod with another spec; of metadata only the field managers are the writer's."""
    fields = dict(old["metadata"])
    if "managedFields" in new["metadata"]:
        fields["managedFields"] = new["metadata"]["managedFields"]
    if spec != old["spec"]:
        fields["generation"] = fields.get("generation", 0) + 1
    new.clear()
    new.update({**old, "metadata": fields, "spec": spec})
