"""Finds the NetworkPolicies that certainly block an exposed Service or DNS.

A rule that might allow the traffic counts as allowing it. The functions in this module do no I/O.
"""

from collections.abc import Iterator
from itertools import islice

from edgekube.api.edge.dns import DNS_NAMESPACE, DNS_POD_LABEL
from edgekube.api.edge.listeners import Listener, target_of
from edgekube.api.kinds.core_v1 import NAMESPACES, PODS
from edgekube.api.kinds.networking_v1 import INGRESS_CLASSES, NETWORK_POLICIES
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, networking_v1
from edgekube.client.control.events import subject_of
from edgekube.lib.problems import Problem
from edgekube.protocol.network_policy import PolicyRule, parse_rule, policy_directions, selects
from edgekube.server.checks.cluster import Cluster
from edgekube.server.checks.services import SAMPLE_SIZE, json_patch, ready_pods, routes_to
from edgekube.server.ingress.plan import is_for_this_controller, published_entries

DNS_RULE = {
    "to": [{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": DNS_NAMESPACE}}}],
    "ports": [{"port": 53, "protocol": "UDP"}, {"port": 53, "protocol": "TCP"}],
}


def check_exposure(service: core_v1.Service, cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if the policies of a pod admit neither the LAN nor the built-in ingress."""
    namespace = service.metadata.namespace
    policies = [each for each in cluster.within(NETWORK_POLICIES, namespace) if policy_directions(each)[0]]
    for pod in ready_pods(service, cluster) if policies else ():
        own = [each for each in policies if selects(each, pod)]
        ports = [
            port
            for ingress, port in routes_to(service, cluster)
            if is_for_this_controller(ingress, cluster.of(INGRESS_CLASSES))
            # A node can always reach its own pods.
            and any(entry.ip != pod.status.host_ip for entry in published_entries(ingress))
        ]
        ports += service.spec.ports if service.spec.type in {"LoadBalancer", "NodePort"} else ()
        targets = [target for port in ports if (target := target_of(port, pod))]
        rules = [parse_rule(namespace, rule.from_, rule.ports) for each in own for rule in each.spec.ingress]
        if own and targets and not any(_may_allow(rule, each) for rule in rules for each in targets):
            new = {"ports": [{"port": each.port, "protocol": each.protocol} for each in sorted(set(targets))]}
            patch = (
                json_patch("/spec/ingress/-", new)
                if own[0].spec.ingress
                else json_patch("/spec/ingress", [new])
            )
            names = ", ".join(sorted(each.metadata.name for each in own))
            yield Problem(
                subject=subject_of(service),
                reason="ServiceBlockedByPolicy",
                message=f"No rule of the NetworkPolicy {names} admits outside clients to port {targets[0]}.",
                values={"policy": own[0].metadata.name, "patch": patch},
            )
            return


def check_dns(policy: networking_v1.NetworkPolicy, cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if a policy lets a pod open connections, but no policy lets it resolve names.

    A policy without egress rules is no problem, because a pod that may connect to nothing needs no DNS.
    """
    if not (policy.spec.egress and policy_directions(policy)[1]):
        return
    namespace = policy.metadata.namespace
    system = cluster.of(NAMESPACES).get(Key("", DNS_NAMESPACE))
    labels = system.metadata.labels if system else {}

    def allows_dns(egress: networking_v1.NetworkPolicyEgressRule) -> bool:
        rule = parse_rule(namespace, egress.to, egress.ports)
        is_peer = any(query.matches(DNS_NAMESPACE, dict([DNS_POD_LABEL]), labels) for query in rule.queries)
        return _may_allow(rule._replace(any_peer=rule.any_peer or is_peer), Listener(53, "UDP"))

    policies = cluster.within(NETWORK_POLICIES, namespace)
    allowing = [
        each for each in policies if policy_directions(each)[1] and any(map(allows_dns, each.spec.egress))
    ]
    selected = (pod for pod in cluster.within(PODS, namespace) if selects(policy, pod))
    for pod in islice(selected, SAMPLE_SIZE):
        if pod.spec.dns_policy.startswith("ClusterFirst") and not any(
            selects(each, pod) for each in allowing
        ):
            message = f"No egress rule lets pod {pod.metadata.name} reach the cluster DNS on port 53/UDP."
            yield Problem(
                subject=subject_of(policy),
                reason="PolicyBlocksDns",
                message=message,
                values={"patch": json_patch("/spec/egress/-", DNS_RULE)},
            )
            return


def _may_allow(rule: PolicyRule, target: Listener) -> bool:
    """Return whether a rule might allow a port for a peer that is not a pod."""
    has_peer = rule.any_peer or rule.ip_blocks or any(query.selects_all_pods for query in rule.queries)
    has_port = any(
        each.protocol == target.protocol
        and (not each.port or int(each.port) <= target.port <= int(each.end_port or each.port))
        for each in rule.numbered_ports
    )
    return bool(has_peer and (has_port or rule.named_ports or not rule.numbered_ports))
