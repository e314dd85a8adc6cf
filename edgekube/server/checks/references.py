"""Finds DNS names and label selectors that refer to nothing. The functions in this module do no I/O."""

import re
from collections.abc import Iterator
from itertools import chain

from edgekube.api.edge.dns import DNS_NAMESPACE, DNS_POD_LABEL
from edgekube.api.helpers.selectors import is_empty, matches
from edgekube.api.kinds.core_v1 import NAMESPACES, SERVICES
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, networking_v1, policy_v1
from edgekube.lib.errors import suggestion
from edgekube.lib.problems import Problem
from edgekube.protocol.network_policy import PeerQuery, peer_queries
from edgekube.server.checks.cluster import Cluster
from edgekube.server.checks.intent import is_generated, is_typo, nearly_has_labels

_SERVICE_NAME = (
    r"(?<![\w)}-])([a-z][a-z0-9-]{0,62})\.([a-z0-9-]{1,63})\.svc(?:\.cluster\.local)?\.?(?![\w.-])"
)


def check_external_name(service: core_v1.Service, cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if a Service is an alias of a Service that does not exist, or lacks the domain."""
    name, _, namespace = service.spec.external_name.removesuffix(".svc").partition(".")
    meant = cluster.of(SERVICES).get(Key(namespace or service.metadata.namespace, name))
    if service.spec.type == "ExternalName" and meant and meant.spec.selector and meant is not service:
        message = (
            f"An alias needs the full name, such as {name}.{meant.metadata.namespace}.svc.cluster.local."
        )
        yield Problem(reason="ExternalNameWrong", message=message)
    for name, namespace in re.findall(_SERVICE_NAME, service.spec.external_name):
        if service.spec.type == "ExternalName" and not cluster.of(SERVICES).get(Key(namespace, name)):
            known = [each.metadata.name for each in cluster.within(SERVICES, namespace)]
            hint = suggestion(
                f"{name}.{namespace}", [f"{each}.{namespace}" for each in known if is_typo(name, each)]
            )
            message = f"Service {namespace}/{name} does not exist{hint}"
            yield Problem(reason="ExternalNameWrong", message=message)


def check_policy_selectors(policy: networking_v1.NetworkPolicy, cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem for each selector of a policy that matches nothing."""
    own = PeerQuery(namespace=policy.metadata.namespace, pods=policy.spec.pod_selector)
    for query in (own, *peer_queries(policy).values()):
        yield from _unmatched(policy, query, cluster=cluster)


def check_budget_selector(budget: policy_v1.PodDisruptionBudget, cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if a budget protects nothing."""
    query = PeerQuery(namespace=budget.metadata.namespace, pods=budget.spec.selector)
    return _unmatched(budget, query, cluster=cluster)


def _unmatched(
    obj: networking_v1.NetworkPolicy | policy_v1.PodDisruptionBudget, query: PeerQuery, *, cluster: Cluster
) -> Iterator[Problem]:
    namespaces = {each.metadata.name: each.metadata.labels for each in cluster.of(NAMESPACES)}
    selected = [
        name
        for name, labels in namespaces.items()
        if name == query.namespace or matches(query.namespaces, labels)
    ]
    selector = query.pods if selected else query.namespaces
    if selector is None or is_empty(selector):
        return
    pods = (labels for name in selected for _, labels in cluster.pod_labels(name))
    # The cluster DNS has no pods, but policies select it by this label.
    dns = [dict([DNS_POD_LABEL])] if DNS_NAMESPACE in selected else []
    is_mistake = not is_generated(obj)
    for labels in chain(dns, pods) if selected else namespaces.values():
        if matches(selector, labels):
            return
        is_mistake = is_mistake or nearly_has_labels(selector.match_labels, labels)
    if is_mistake:
        message = f"No {'pod or workload' if selected else 'namespace'} matches the selector for {query}."
        yield Problem(reason="SelectorMatchesNothing", message=message)
