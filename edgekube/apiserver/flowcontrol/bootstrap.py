"""Defines the default FlowSchemas and PriorityLevelConfigurations.

They follow apis/flowcontrol/bootstrap in Kubernetes.
"""

from collections.abc import Iterator, Sequence

from edgekube.lib.json_types import JsonObject

API = "flowcontrol.apiserver.k8s.io/v1"
AUTO_UPDATE = "apf.kubernetes.io/autoupdate-spec"

_LEVELS: dict[str, tuple[int, int, tuple[int, int, int] | None]] = {
    "system": (30, 33, (64, 6, 50)),
    "node-high": (40, 25, (64, 6, 50)),
    "leader-election": (10, 0, (16, 4, 50)),
    "workload-high": (40, 50, (128, 6, 50)),
    "workload-low": (100, 90, (128, 6, 50)),
    "global-default": (20, 50, (128, 6, 50)),
    "catch-all": (5, 0, None),
}
"""Maps a priority level to its concurrency shares, lendable percentage and queue settings.

The queue settings are the number of queues, the hand size and the queue length, or None for a level without
queues.
"""
_ALL_USERS = ("Group system:unauthenticated", "Group system:authenticated")
_MANAGER = "User system:kube-controller-manager"
_SCHEDULER = "User system:kube-scheduler"
_LEASES = ("get,create,update", "coordination.k8s.io", "leases")
_SCHEMAS: Sequence[tuple[str, str, int, str, tuple[str, ...], Sequence[tuple[str, str, str]] | str]] = (
    ("exempt", "exempt", 1, "", ("Group system:masters",), ()),
    ("probes", "exempt", 2, "", _ALL_USERS, "/healthz,/readyz,/livez"),
    (
        "system-leader-election",
        "leader-election",
        100,
        "ByUser",
        (_MANAGER, _SCHEDULER, "ServiceAccount kube-system:*"),
        (_LEASES,),
    ),
    (
        "endpoint-controller",
        "workload-high",
        150,
        "ByUser",
        (
            _MANAGER,
            "ServiceAccount kube-system:endpoint-controller",
            "ServiceAccount kube-system:endpointslicemirroring-controller",
        ),
        (("get,create,update", "", "endpoints"),),
    ),
    (
        "workload-leader-election",
        "leader-election",
        200,
        "ByUser",
        ("Group system:serviceaccounts",),
        (_LEASES,),
    ),
    (
        "system-node-high",
        "node-high",
        400,
        "ByUser",
        ("Group system:nodes",),
        (("*", "", "nodes,nodes/status"), ("*", "coordination.k8s.io", "leases")),
    ),
    ("system-nodes", "system", 500, "ByUser", ("Group system:nodes",), ()),
    ("kube-controller-manager", "workload-high", 800, "ByNamespace", (_MANAGER,), ()),
    ("kube-scheduler", "workload-high", 800, "ByNamespace", (_SCHEDULER,), ()),
    (
        "kube-system-service-accounts",
        "workload-high",
        900,
        "ByNamespace",
        ("ServiceAccount kube-system:*",),
        (),
    ),
    ("service-accounts", "workload-low", 9000, "ByUser", ("Group system:serviceaccounts",), ()),
    ("global-default", "global-default", 9900, "ByUser", _ALL_USERS, ()),
    ("catch-all", "catch-all", 10000, "ByUser", _ALL_USERS, ()),
)
"""The name, priority level, precedence, distinguisher, subjects and rules of each FlowSchema.

The rules are either resource rules or a string of URL paths. An empty tuple matches every request.
"""


def levels() -> Iterator[JsonObject]:
    """Yield the default PriorityLevelConfigurations."""
    exempt = {"type": "Exempt", "exempt": {"nominalConcurrencyShares": 0, "lendablePercent": 0}}
    yield _object("PriorityLevelConfiguration", "exempt", exempt)
    for name, (shares, lendable, queuing) in _LEVELS.items():
        response: JsonObject = {"type": "Reject"}
        if queuing is not None:
            sizes = zip(("queues", "handSize", "queueLengthLimit"), queuing, strict=True)
            response = {"type": "Queue", "queuing": dict(sizes)}
        limited = {
            "nominalConcurrencyShares": shares,
            "lendablePercent": lendable,
            "limitResponse": response,
        }
        yield _object("PriorityLevelConfiguration", name, {"type": "Limited", "limited": limited})


def schemas() -> Iterator[JsonObject]:
    """Yield the default FlowSchemas."""
    for name, level, precedence, distinguisher, subjects, targets in _SCHEMAS:
        rule: JsonObject = {"subjects": [_subject(subject) for subject in subjects]}
        if not isinstance(targets, str):
            rule["resourceRules"] = [_resources(*target) for target in targets or (("*", "*", "*"),)]
        if not targets or isinstance(targets, str):
            urls = targets.split(",") if isinstance(targets, str) else ["*"]
            rule["nonResourceRules"] = [{"verbs": ["get"] if targets else ["*"], "nonResourceURLs": urls}]
        spec: JsonObject = {
            "matchingPrecedence": precedence,
            "priorityLevelConfiguration": {"name": level},
            "rules": [rule],
        }
        if distinguisher:
            spec["distinguisherMethod"] = {"type": distinguisher}
        yield _object("FlowSchema", name, spec)


def _object(kind: str, name: str, spec: JsonObject) -> JsonObject:
    meta = {"name": name, "annotations": {AUTO_UPDATE: "true"}}
    return {"apiVersion": API, "kind": kind, "metadata": meta, "spec": spec}


def _subject(text: str) -> JsonObject:
    kind, _, name = text.partition(" ")
    if kind == "ServiceAccount":
        namespace, _, account = name.partition(":")
        return {"kind": kind, "serviceAccount": {"namespace": namespace, "name": account}}
    return {"kind": kind, kind.lower(): {"name": name}}


def _resources(verbs: str, group: str, resources: str) -> JsonObject:
    return {
        "verbs": verbs.split(","),
        "apiGroups": [group],
        "resources": resources.split(","),
        "clusterScope": True,
        "namespaces": ["*"],
    }
