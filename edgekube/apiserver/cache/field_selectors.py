"""Lists the selectable fields of each kind and parses field selectors.

The lists correspond to the field label conversion functions of kube-apiserver.
"""

from collections.abc import Mapping
from dataclasses import replace

from edgekube.api.errors import BadRequest
from edgekube.api.resource import AnyResource
from edgekube.api.selectors import ANY_FIELDS, FieldMatcher, parse_fields

Paths = Mapping[str, tuple[str, ...]]

COMMON_FIELDS: Paths = {"metadata.name": ("metadata", "name")}
NAMESPACED: Paths = {"metadata.namespace": ("metadata", "namespace")}


def _paths(*labels: str) -> Paths:
    return {label: tuple(label.split(".")) for label in labels}


FIELDS: Mapping[str, Paths] = {
    "pods": _paths(
        "spec.nodeName",
        "spec.restartPolicy",
        "spec.schedulerName",
        "spec.serviceAccountName",
        "spec.hostNetwork",
        "status.phase",
        "status.podIP",
        "status.nominatedNodeName",
    ),
    "nodes": _paths("spec.unschedulable"),
    "namespaces": _paths("status.phase"),
    "secrets": _paths("type"),
    "services": _paths("spec.clusterIP", "spec.type"),
    "events": {
        **_paths(
            "involvedObject.kind",
            "involvedObject.namespace",
            "involvedObject.name",
            "involvedObject.uid",
            "involvedObject.apiVersion",
            "involvedObject.resourceVersion",
            "involvedObject.fieldPath",
            "reason",
            "type",
            "reportingComponent",
        ),
        "source": ("source", "component"),
    },
    "replicasets.apps": _paths("status.replicas"),
    "replicationcontrollers": _paths("status.replicas"),
    "jobs.batch": {"status.successful": ("status", "succeeded")},
    "resourceslices.resource.k8s.io": _paths("spec.nodeName", "spec.driver", "spec.pool.name"),
    "certificatesigningrequests.certificates.k8s.io": _paths("spec.signerName"),
    "clustertrustbundles.certificates.k8s.io": _paths("spec.signerName"),
    "podcertificaterequests.certificates.k8s.io": _paths("spec.signerName", "spec.podName", "spec.nodeName"),
}
FALLBACK_FIELDS: Mapping[tuple[str, str], str] = {("events", "source"): "reportingComponent"}
"""The field to use instead if a selected field is missing (pkg/registry/core/event)."""
CONVERTED_LABELS: Mapping[str, Mapping[str, str]] = {
    "events.events.k8s.io": {
        **{label: label for label in ("metadata.name", "metadata.namespace", "reason", "type")},
        **{
            f"regarding.{name}": f"involvedObject.{name}"
            for name in ("kind", "namespace", "name", "uid", "apiVersion", "resourceVersion", "fieldPath")
        },
        "reportingController": "reportingComponent",
    },
}
"""Maps field labels to their names in the storage version, for served versions that name them differently."""
BOOLEANS = frozenset({"spec.unschedulable", "spec.hostNetwork"})
NUMBERS = frozenset({"status.replicas", "status.successful"})


def paths_of(resource: AnyResource) -> Paths:
    """Return the path of each field that a field selector may use for a resource."""
    common = {**COMMON_FIELDS, **NAMESPACED} if resource.namespaced else COMMON_FIELDS
    if resource.custom is not None:
        return {**common, **resource.custom.fields}
    return {**common, **FIELDS.get(resource.group_resource, {})}


def value_if_absent(label: str) -> str:
    """Return the value that a field selector matches if the field is missing."""
    if label in BOOLEANS:
        return "false"
    return "0" if label in NUMBERS else ""


def convert_selector(resource: AnyResource, text: str) -> str:
    """Translate a field selector from the served version to the storage version.

    Raises:
        BadRequest: The selector uses an unsupported field.
    """
    labels = CONVERTED_LABELS.get(resource.group_resource)
    if not text or labels is None:
        return text
    terms = []
    for term in parse_fields(text).terms:
        if term.key not in labels:
            raise BadRequest(f"field label not supported: {term.key}")
        terms.append(replace(term, key=labels[term.key]))
    return str(FieldMatcher(tuple(terms)))


def matcher(resource: AnyResource, text: str, name: str = "") -> FieldMatcher:
    """Parse the field selector of a request.

    Args:
        text: The selector, or "" to match all objects.
        name: If not empty, only the object with this name matches.

    Raises:
        BadRequest: The resource cannot be selected by one of the fields.
    """
    if name:
        text = f"{text},metadata.name={name}" if text else f"metadata.name={name}"
    if not text:
        return ANY_FIELDS
    parsed = parse_fields(text)
    allowed = paths_of(resource)
    for key in sorted(parsed.keys):
        if key not in allowed:
            raise BadRequest(f"field label not supported: {key}")
    return parsed
