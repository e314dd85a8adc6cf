"""Types of the variables that admission gives to expressions (apiserver admission/plugin/cel/compile.go)."""

from collections.abc import Mapping

from edgekube.api.cel.cel_types import (
    BOOL,
    DYN,
    INT,
    STRING,
    TIMESTAMP,
    UNKNOWN,
    CelType,
    list_of,
    map_of,
    record,
)

_TEXTS = list_of(STRING)
_KIND = record("kubernetes.GroupVersionKind", group=STRING, version=STRING, kind=STRING)
_RESOURCE = record("kubernetes.GroupVersionResource", group=STRING, version=STRING, resource=STRING)
_USER = record("kubernetes.UserInfo", username=STRING, uid=STRING, groups=_TEXTS, extra=map_of(_TEXTS))
_REQUEST = record(
    "kubernetes.AdmissionRequest",
    kind=_KIND,
    resource=_RESOURCE,
    subResource=STRING,
    requestKind=_KIND,
    requestResource=_RESOURCE,
    requestSubResource=STRING,
    name=STRING,
    namespace=STRING,
    operation=STRING,
    userInfo=_USER,
    dryRun=BOOL,
    options=DYN,
)
_CONDITION = record(
    "kubernetes.NamespaceCondition",
    status=STRING,
    type=STRING,
    lastTransitionTime=TIMESTAMP,
    message=STRING,
    reason=STRING,
)
_METADATA = record(
    "kubernetes.NamespaceMetadata",
    name=STRING,
    generateName=STRING,
    namespace=STRING,
    labels=map_of(STRING),
    annotations=map_of(STRING),
    UID=STRING,
    creationTimestamp=TIMESTAMP,
    deletionGracePeriodSeconds=INT,
    deletionTimestamp=TIMESTAMP,
    generation=INT,
    resourceVersion=STRING,
    finalizers=_TEXTS,
)
_NAMESPACE = record(
    "kubernetes.Namespace",
    metadata=_METADATA,
    spec=record("kubernetes.NamespaceSpec", finalizers=_TEXTS),
    status=record("kubernetes.NamespaceStatus", conditions=list_of(_CONDITION), phase=STRING),
)

SCOPE: Mapping[str, CelType] = {
    "object": DYN,
    "oldObject": DYN,
    "params": DYN,
    "request": _REQUEST,
    "namespaceObject": _NAMESPACE,
    "authorizer": UNKNOWN,
    "variables": UNKNOWN,
}


def with_variables(scope: Mapping[str, CelType], declared: Mapping[str, CelType]) -> Mapping[str, CelType]:
    """Return a scope in which a policy's variables are declared so far."""
    return {**scope, "variables": record("kubernetes.variables", **declared)}


def variable(kind: CelType) -> CelType:
    """Return what a policy's variable counts as in other expressions: objects lose their types."""
    if kind.read is not None:
        return DYN
    return CelType(kind.name, tuple(map(variable, kind.of)))
