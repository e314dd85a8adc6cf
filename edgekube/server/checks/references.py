"""Finds DNS names and label selectors that refer to nothing. The functions in this module do no I/O."""

import re
from collections.abc import Iterator
from ipaddress import ip_address
from itertools import chain

from edgekube.api.edge.dns import DNS_NAMESPACE, DNS_POD_LABEL
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.helpers.selectors import has_labels, is_empty, matches
from edgekube.api.kinds.core_v1 import NAMESPACES, SERVICES
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, networking_v1, policy_v1
from edgekube.client.control.events import subject_of
from edgekube.lib.errors import suggestion
from edgekube.lib.problems import Problem
from edgekube.protocol.network_policy import PeerQuery, peer_queries
from edgekube.server.checks.cluster import Cluster
from edgekube.server.checks.intent import is_generated, is_typo, nearly_has_labels
from edgekube.server.health.pod_failures import workload_of

_SERVICE_NAME = (
    r"(?<![\w)}-])([a-z][a-z0-9-]{0,62})\.([a-z0-9-]{1,63})\.svc(?:\.cluster\.local)?\.?(?![\w.-])"
)
_SHORT_NAME = (
    r"(?:(?<![^\s=@,])|(?<=://))([a-z][a-z0-9-]{0,62})(?:\.([a-z0-9-]{1,63}))?:([0-9]{2,5})(?![^\s/,])"
)
"""NAME:PORT or NAME.NAMESPACE:PORT, which can also be a host on the LAN."""


def check_external_name(service: core_v1.Service, cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if a Service is an alias of a Service that does not exist."""
    for name, namespace in re.findall(_SERVICE_NAME, service.spec.external_name):
        if service.spec.type == "ExternalName" and not cluster.of(SERVICES).get(Key(namespace, name)):
            known = [each.metadata.name for each in cluster.within(SERVICES, namespace)]
            hint = suggestion(
                f"{name}.{namespace}", [f"{each}.{namespace}" for each in known if is_typo(name, each)]
            )
            message = f"Service {namespace}/{name} does not exist{hint}"
            yield Problem(subject=subject_of(service), reason="ExternalNameWrong", message=message)


def check_pod_names(pod: core_v1.Pod, cluster: Cluster) -> Iterator[Problem]:
    """Yield the problems of a pod's own DNS name, and of the Service names in its arguments and variables."""
    spec = pod.spec
    if pod.status.phase in TERMINAL_PHASES:
        return
    if spec.subdomain and (meant := _misspelled(Key(pod.metadata.namespace, spec.subdomain), cluster)):
        message = f"Its serviceName or subdomain is {spec.subdomain}, but the Service is named {meant}."
        yield Problem(subject=workload_of(pod), reason="PodNameNotResolved", message=message)
    for key in _used_services(pod, cluster):
        service = cluster.of(SERVICES).get(key)
        if service and _is_only_elsewhere(service, spec.node_name, cluster=cluster):
            message = f"Service {key} has internalTrafficPolicy: Local, and no pod on {spec.node_name}."
            yield Problem(subject=workload_of(pod), reason="ServiceNotOnNode", message=message)
        if _lacks_cluster_dns(spec):
            cause = "it does not use the cluster DNS. It needs dnsPolicy: ClusterFirstWithHostNet"
        elif meant := _misspelled(key, cluster):
            cause = f"the Service is named {meant}"
        else:
            continue
        message = f"The pod refers to {key.name}.{key.namespace}.svc, but {cause}."
        yield Problem(subject=workload_of(pod), reason="ServiceNameNotResolved", message=message)


def _used_services(pod: core_v1.Pod, cluster: Cluster) -> Iterator[Key]:
    """Yield the Services in a pod's arguments and variables. A short name needs a matching port."""
    text = " ".join(
        word
        for each in pod.spec.containers
        for word in (*each.command, *each.args, *(variable.value for variable in each.env))
        if ".svc" in word or ":" in word
    )
    yield from (Key(namespace, name) for name, namespace in re.findall(_SERVICE_NAME, text)[:10])
    for name, namespace, port in re.findall(_SHORT_NAME, text)[:10]:
        key = Key(namespace or pod.metadata.namespace, name)
        service = cluster.of(SERVICES).get(key)
        if service and service.spec.selector and any(each.port == int(port) for each in service.spec.ports):
            yield key


def _lacks_cluster_dns(spec: core_v1.PodSpec) -> bool:
    """Return whether a pod cannot resolve Services. A private name server may forward to the cluster DNS."""
    servers = spec.dns_config.nameservers if spec.dns_config else ()
    if spec.host_aliases or not all(ip_address(each).is_global for each in servers):
        return False
    return spec.dns_policy in {"Default", "None"} or bool(
        spec.host_network and spec.dns_policy == "ClusterFirst"
    )


def _is_only_elsewhere(service: core_v1.Service, node: str, *, cluster: Cluster) -> bool:
    """Return whether a Service has pods, but its traffic policy keeps the clients on a node from them."""
    spec = service.spec
    if spec.internal_traffic_policy != "Local" or spec.cluster_ip == "None" or not node:
        return False
    near = (each for each in cluster.pods_on(node) if each.metadata.namespace == service.metadata.namespace)
    return not any(has_labels(spec.selector, each.metadata.labels) for each in near) and any(
        cluster.pods_of(service)
    )


def _misspelled(key: Key, cluster: Cluster) -> str:
    """Return the name of the Service that was probably meant, or "" if there is none or `key` exists."""
    others = () if cluster.of(SERVICES).get(key) else cluster.within(SERVICES, key.namespace)
    return next((each.metadata.name for each in others if is_typo(key.name, each.metadata.name)), "")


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
        yield Problem(subject=subject_of(obj), reason="SelectorMatchesNothing", message=message)
