"""CEL types of the variables that admission expressions can use.

The declarations follow admission/plugin/cel/compile.go in k8s.io/apiserver.
"""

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

_STRING_LIST = list_of(STRING)
_KIND = record("kubernetes.GroupVersionKind", group=STRING, version=STRING, kind=STRING)
_RESOURCE = record("kubernetes.GroupVersionResource", group=STRING, version=STRING, resource=STRING)
_USER = record(
    "kubernetes.UserInfo", username=STRING, uid=STRING, groups=_STRING_LIST, extra=map_of(_STRING_LIST)
)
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
    finalizers=_STRING_LIST,
)
_NAMESPACE = record(
    "kubernetes.Namespace",
    metadata=_METADATA,
    spec=record("kubernetes.NamespaceSpec", finalizers=_STRING_LIST),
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
    """Return a copy of a CEL scope with an entry for an admission policy's `variables` object.

    Args:
        scope: The CEL type of each name that an expression can use.
        declared: The CEL type of each variable that the policy declares.
    """
    return {**scope, "variables": record("kubernetes.variables", **declared)}


def variable(kind: CelType) -> CelType:
    """Return the CEL type that other expressions see for an admission policy variable.

    Object types become `dyn`, including those inside lists and maps.
    """
    if kind.read is not None:
        return DYN
    return CelType(kind.name, tuple(map(variable, kind.of)))
