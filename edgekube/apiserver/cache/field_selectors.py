"""Field selectors: the selectable fields of each kind and their paths (the API server's conversion functions)."""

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
"""The field that a label selects by where its own is not there (pkg/registry/core/event)."""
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
"""What labels are called in the version that is stored, of kinds served in another whose fields have other names."""
BOOLEANS = frozenset({"spec.unschedulable", "spec.hostNetwork"})
NUMBERS = frozenset({"status.replicas", "status.successful"})


def paths_of(row: AnyResource) -> Paths:
    """Return the fields a resource may be selected by."""
    common = {**COMMON_FIELDS, **NAMESPACED} if row.namespaced else COMMON_FIELDS
    if row.custom is not None:
        return {**common, **row.custom.fields}
    return {**common, **FIELDS.get(row.group_resource, {})}


def value_if_absent(label: str) -> str:
    """Return the value that a missing field is compared as."""
    if label in BOOLEANS:
        return "false"
    return "0" if label in NUMBERS else ""


def convert_selector(row: AnyResource, text: str) -> str:
    """Return a field selector of a version as the stored one has it; raises BadRequest."""
    labels = CONVERTED_LABELS.get(row.group_resource)
    if not text or labels is None:
        return text
    terms = []
    for term in parse_fields(text).terms:
        if term.key not in labels:
            raise BadRequest(f"field label not supported: {term.key}")
        terms.append(replace(term, key=labels[term.key]))
    return str(FieldMatcher(tuple(terms)))


def matcher(row: AnyResource, text: str, name: str = "") -> FieldMatcher:
    """Parse a request's field selector; raises BadRequest for fields the kind is not selected by."""
    if name:
        text = f"{text},metadata.name={name}" if text else f"metadata.name={name}"
    if not text:
        return ANY_FIELDS
    parsed = parse_fields(text)
    allowed = paths_of(row)
    for key in sorted(parsed.keys):
        if key not in allowed:
            raise BadRequest(f"field label not supported: {key}")
    return parsed
