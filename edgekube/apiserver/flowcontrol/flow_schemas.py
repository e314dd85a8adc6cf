"""FlowSchemas and priority levels: which requests belong to which flow and level (flowcontrol.apiserver.k8s.io/v1). Pure."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil

from edgekube.api.helpers.wildcards import matches_url, matches_value
from edgekube.apiserver.base.authorization import AccessRequest
from edgekube.apiserver.base.user import SERVICE_ACCOUNT_PREFIX, User
from edgekube.apiserver.flowcontrol.queueset import QueuingConfig
from edgekube.lib.json_types import JsonObject

ALL = "*"
MAX_QUEUES = 1024
"""Queues of a priority level that are made, whatever its object says: each takes memory, and 64 are usual."""


@dataclass(frozen=True, slots=True)
class FlowSchema:
    """A parsed FlowSchema."""

    name: str
    uid: str
    level: str
    precedence: int
    by: str
    rules: Sequence[JsonObject]

    def matches(self, user: User, access: AccessRequest) -> bool:
        """Whether one of the rules matches user and request."""
        return any(
            any(_subject(subject, user) for subject in rule.get("subjects") or ()) and _request(rule, access)
            for rule in self.rules
        )

    def flow(self, user: User, access: AccessRequest) -> str:
        """Return the flow distinguisher: user or namespace."""
        return {"ByUser": user.name, "ByNamespace": access.namespace}.get(self.by, "")


@dataclass(frozen=True, slots=True)
class PriorityLevel:
    """A parsed PriorityLevelConfiguration; `queuing` None: exempt."""

    name: str
    uid: str
    queuing: QueuingConfig | None


def schema_of(tree: JsonObject) -> FlowSchema:
    """Read a FlowSchema."""
    spec = tree["spec"]
    meta = tree["metadata"]
    return FlowSchema(
        meta["name"],
        meta.get("uid", ""),
        spec["priorityLevelConfiguration"]["name"],
        spec.get("matchingPrecedence", 1000),
        (spec.get("distinguisherMethod") or {}).get("type", ""),
        spec.get("rules") or (),
    )


def priority_levels_of(trees: Sequence[JsonObject], seats: int) -> list[PriorityLevel]:
    """Read PriorityLevelConfigurations, and divide `seats` among them by their shares."""
    limited = {tree["metadata"]["name"]: tree["spec"].get("limited") or {} for tree in trees}
    shares = {name: spec.get("nominalConcurrencyShares", 30) for name, spec in limited.items()}
    whole = sum(shares[tree["metadata"]["name"]] for tree in trees if tree["spec"]["type"] == "Limited") or 1
    found = []
    for tree in trees:
        meta = tree["metadata"]
        name = tree["metadata"]["name"]
        queuing = None
        if tree["spec"]["type"] == "Limited":
            queuing = _queuing_config(limited[name], ceil(seats * shares[name] / whole))
        found.append(PriorityLevel(name, meta.get("uid", ""), queuing))
    return found


def _queuing_config(limited: JsonObject, seats: int) -> QueuingConfig:
    response = limited.get("limitResponse") or {}
    if response.get("type") != "Queue":
        return QueuingConfig(seats)
    queuing = response.get("queuing") or {}
    return QueuingConfig(
        seats,
        min(queuing.get("queues", 64), MAX_QUEUES),
        queuing.get("handSize", 8),
        queuing.get("queueLengthLimit", 50),
    )


def _subject(subject: JsonObject, user: User) -> bool:
    match subject.get("kind"):
        case "User":
            return subject["user"]["name"] in {ALL, user.name}
        case "Group":
            return subject["group"]["name"] == ALL or subject["group"]["name"] in user.groups
        case "ServiceAccount":
            account = subject["serviceAccount"]
            prefix = f"{SERVICE_ACCOUNT_PREFIX}{account['namespace']}:"
            return user.name.startswith(prefix) and account["name"] in {ALL, user.name.removeprefix(prefix)}
    return False


def _request(rule: JsonObject, access: AccessRequest) -> bool:
    if not access.plural:
        return any(
            matches_value(each["verbs"], access.verb)
            and any(matches_url(url, access.path) for url in each["nonResourceURLs"])
            for each in rule.get("nonResourceRules") or ()
        )
    resource = f"{access.plural}/{access.subresource}" if access.subresource else access.plural
    return any(
        matches_value(each["verbs"], access.verb)
        and matches_value(each["apiGroups"], access.group)
        and matches_value(each["resources"], resource)
        and (
            matches_value(each.get("namespaces") or (), access.namespace)
            if access.namespace
            else each.get("clusterScope")
        )
        for each in rule.get("resourceRules") or ()
    )
