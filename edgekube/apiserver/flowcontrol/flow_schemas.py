"""Parses FlowSchemas and PriorityLevelConfigurations (flowcontrol.apiserver.k8s.io/v1).

They assign each request to a flow and a priority level. The functions in this module do no I/O.
"""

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
"""The maximum number of queues per priority level, regardless of its configuration.

Each queue uses memory, and 64 is typical.
"""


@dataclass(frozen=True, slots=True)
class FlowSchema:
    """A parsed FlowSchema, which assigns matching requests to a priority level."""

    name: str
    uid: str
    level: str
    precedence: int
    distinguisher: str
    rules: Sequence[JsonObject]

    def matches(self, user: User, access: AccessRequest) -> bool:
        """Return whether any rule of this FlowSchema matches the user and the request."""
        return any(
            any(_matches_subject(subject, user) for subject in rule.get("subjects") or ())
            and _matches_request(rule, access)
            for rule in self.rules
        )

    def flow(self, user: User, access: AccessRequest) -> str:
        """Return the flow distinguisher, which is the user name, the namespace or "" for none."""
        return {"ByUser": user.name, "ByNamespace": access.namespace}.get(self.distinguisher, "")


@dataclass(frozen=True, slots=True)
class PriorityLevel:
    """A parsed PriorityLevelConfiguration. `queuing` is None if the level is exempt from limits."""

    name: str
    uid: str
    queuing: QueuingConfig | None


def schema_of(tree: JsonObject) -> FlowSchema:
    """Parse a FlowSchema object."""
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
    """Parse PriorityLevelConfigurations, and divide the server's concurrency limit among them.

    `seats` is the total number of concurrent requests. Each level gets a part according to its shares.
    """
    limited = {tree["metadata"]["name"]: tree["spec"].get("limited") or {} for tree in trees}
    shares = {name: spec.get("nominalConcurrencyShares", 30) for name, spec in limited.items()}
    total_shares = (
        sum(shares[tree["metadata"]["name"]] for tree in trees if tree["spec"]["type"] == "Limited") or 1
    )
    found = []
    for tree in trees:
        meta = tree["metadata"]
        name = tree["metadata"]["name"]
        queuing = None
        if tree["spec"]["type"] == "Limited":
            queuing = _queuing_config(limited[name], ceil(seats * shares[name] / total_shares))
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


def _matches_subject(subject: JsonObject, user: User) -> bool:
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


def _matches_request(rule: JsonObject, access: AccessRequest) -> bool:
    if not access.plural:
        return any(
            matches_value(entry["verbs"], access.verb)
            and any(matches_url(url, access.path) for url in entry["nonResourceURLs"])
            for entry in rule.get("nonResourceRules") or ()
        )
    resource = f"{access.plural}/{access.subresource}" if access.subresource else access.plural
    return any(
        matches_value(entry["verbs"], access.verb)
        and matches_value(entry["apiGroups"], access.group)
        and matches_value(entry["resources"], resource)
        and (
            matches_value(entry.get("namespaces") or (), access.namespace)
            if access.namespace
            else entry.get("clusterScope")
        )
        for entry in rule.get("resourceRules") or ()
    )
