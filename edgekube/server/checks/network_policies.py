"""Finds the NetworkPolicies that block a Service or DNS.

A restriction that may be intended is only a warning. The functions in this module do no I/O.
"""

from collections.abc import Iterable, Iterator
from ipaddress import ip_address, ip_network
from itertools import islice

from msgspec.structs import replace

from edgekube.api.edge.dns import DNS_NAMESPACE, DNS_POD_LABEL
from edgekube.api.edge.listeners import Listener, target_of
from edgekube.api.kinds.core_v1 import NAMESPACES, PODS
from edgekube.api.kinds.networking_v1 import INGRESS_CLASSES, NETWORK_POLICIES
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, networking_v1
from edgekube.client.control.events import subject_of
from edgekube.lib.problems import Problem
from edgekube.protocol.network_policy import PolicyRule, named_ports, parse_rule, policy_directions, selects
from edgekube.server.checks.cluster import Cluster
from edgekube.server.checks.services import (
    SAMPLE_SIZE,
    is_published,
    json_patch,
    may_be_unused,
    ready_pods,
    routes_to,
)
from edgekube.server.health.pod_failures import workload_of
from edgekube.server.ingress.plan import is_for_this_controller, published_entries

DNS_RULE = {
    "to": [{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": DNS_NAMESPACE}}}],
    "ports": [{"port": 53, "protocol": "UDP"}, {"port": 53, "protocol": "TCP"}],
}


def check_exposure(service: core_v1.Service, cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if source ranges or the policies of a pod keep out the clients of a Service."""
    namespace = service.metadata.namespace
    policies = [each for each in cluster.within(NETWORK_POLICIES, namespace) if policy_directions(each)[0]]
    ranges = [networking_v1.IPBlock(cidr=each.strip()) for each in service.spec.load_balancer_source_ranges]
    pods = ready_pods(service, cluster) if policies or ranges else []
    if ranges and pods and not any(_includes_lan(ranges, pod.status.host_ip) for pod in pods):
        message = f"loadBalancerSourceRanges has no address in the network of {pods[0].status.host_ip}."
        yield Problem(reason="SourceRangesExcludeLan", message=message)
    for pod in pods:
        own = [each for each in policies if selects(each, pod)]
        if own and (problem := _blocked(service, cluster, pod=pod, policies=own)):
            yield problem
            return


def _blocked(
    service: core_v1.Service,
    cluster: Cluster,
    *,
    pod: core_v1.Pod,
    policies: list[networking_v1.NetworkPolicy],
) -> Problem | None:
    """Return the problem that the policies of one pod cause for a Service, if any."""
    routes = list(routes_to(service, cluster))
    proxied = [
        port
        for ingress, port in routes
        if is_for_this_controller(ingress, cluster.of(INGRESS_CLASSES))
        # A node can always reach its own pods.
        and any(entry.ip != pod.status.host_ip for entry in published_entries(ingress))
    ]
    targets = sorted({target for port in proxied or service.spec.ports if (target := target_of(port, pod))})
    if not targets:
        return None
    rules = _rules(policies, "ingress")
    matching = [rule for rule in rules if any(_has_port(rule, each, pod=pod) for each in targets)]
    names = sorted(each.metadata.name for each in policies)

    def problem(reason: str, clients: str) -> Problem:
        message = f"No rule of NetworkPolicy {', '.join(names)} admits {clients} to pod port {targets[0]}."
        return Problem(reason=reason, message=message, values={"policy": names[0]})

    if not (proxied or is_published(service)):
        is_harmless = matching or routes or (rules and may_be_unused(service, cluster))
        return None if is_harmless else problem("ServiceMayBeBlocked", "any client")
    blocks = [block for rule in matching for block in rule.ip_blocks]
    if any(rule.any_peer for rule in matching) or _includes_lan(blocks, pod.status.host_ip):
        return None
    # Through a tunnel, the connections of the built-in ingress may come from the CIDR of the pods.
    admits_pods = any(query.selects_all_pods for rule in matching for query in rule.queries)
    if blocks or (admits_pods and not is_published(service)):
        return problem("ServiceMayBeBlocked", f"the network of {pod.status.host_ip}")
    found = problem("ServiceBlockedByPolicy", "outside clients")
    if rules or len(targets) > 1:
        return found  # A patch would override the owner's choice of clients or ports.
    new = {"ports": [{"port": targets[0].port, "protocol": targets[0].protocol}]}
    return replace(found, variant="NoRule").with_values(patch=json_patch("/spec/ingress", [new]))


def _includes_lan(blocks: Iterable[networking_v1.IPBlock], address: str) -> bool:
    """Return whether a block has an address of a node's network, which is assumed to have the usual size."""
    lan = ip_network(f"{address}/{64 if ':' in address else 24}" if address else "0.0.0.0/0", strict=False)
    for block in blocks:
        excepted = (ip_network(each, strict=False) for each in block.except_)
        if lan.overlaps(ip_network(block.cidr, strict=False)) and not any(
            lan[0] in each and lan[-1] in each for each in excepted
        ):
            return True
    return False


def check_connection(
    client: core_v1.Pod, server: core_v1.Pod, *, targets: list[Listener], cluster: Cluster
) -> Iterator[Problem]:
    """Yield a problem if the policies of either pod block the client from all these ports of the server."""
    if any(each.spec.host_network or not each.status.pod_ip for each in (client, server)):
        return
    for index, (direction, pod, peer) in enumerate((("ingress", server, client), ("egress", client, server))):
        namespace = pod.metadata.namespace
        policies = [
            each
            for each in cluster.within(NETWORK_POLICIES, namespace)
            if policy_directions(each)[index] and selects(each, pod)
        ]
        admitting = (rule for rule in _rules(policies, direction) if _has_peer(rule, peer, cluster=cluster))
        if policies and not any(_has_port(rule, each, pod=server) for rule in admitting for each in targets):
            source, target = (f"{each.namespace}/{each.name}" for each in map(workload_of, (client, server)))
            yield Problem(
                subject=min(map(subject_of, policies)),
                reason="PolicyBlocksClient",
                message=f"{source} refers to {target}, but no {direction} rule admits it to {targets[0]}.",
            )


def _rules(policies: Iterable[networking_v1.NetworkPolicy], direction: str) -> list[PolicyRule]:
    """Return all "ingress" or "egress" rules of the policies."""
    specs = [(each.metadata.namespace, each.spec) for each in policies]
    if direction == "ingress":
        return [parse_rule(scope, rule.from_, rule.ports) for scope, spec in specs for rule in spec.ingress]
    return [parse_rule(scope, rule.to, rule.ports) for scope, spec in specs for rule in spec.egress]


def _has_peer(rule: PolicyRule, pod: core_v1.Pod, *, cluster: Cluster) -> bool:
    namespace = cluster.of(NAMESPACES).get(Key("", pod.metadata.namespace))
    labels = namespace.metadata.labels if namespace else {}
    return (
        rule.any_peer
        or any(query.matches(pod.metadata.namespace, pod.metadata.labels, labels) for query in rule.queries)
        or any(
            ip_address(pod.status.pod_ip) in ip_network(each.cidr, strict=False) for each in rule.ip_blocks
        )
    )


def check_dns(policy: networking_v1.NetworkPolicy, cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if a policy lets a pod open connections, but no policy lets it resolve names.

    A pod that may connect to nothing, or only to single addresses, needs no DNS.
    """
    cidrs = [
        peer.ip_block.cidr if peer and peer.ip_block else ""
        for rule in policy.spec.egress
        for peer in rule.to or (None,)
    ]
    if not policy_directions(policy)[1] or all(
        cidr and ip_network(cidr, strict=False).num_addresses == 1 for cidr in cidrs
    ):
        return
    namespace = policy.metadata.namespace
    needs_names = any(not cidr or cidr.endswith("/0") for cidr in cidrs)
    system = cluster.of(NAMESPACES).get(Key("", DNS_NAMESPACE))
    labels = system.metadata.labels if system else {}

    def allows_dns(egress: networking_v1.NetworkPolicyEgressRule) -> bool:
        rule = parse_rule(namespace, egress.to, egress.ports)
        is_peer = any(query.matches(DNS_NAMESPACE, dict([DNS_POD_LABEL]), labels) for query in rule.queries)
        return bool(is_peer or rule.any_peer or rule.ip_blocks) and _has_port(rule, Listener(53, "UDP"))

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
                reason="PolicyBlocksDns" if needs_names else "PolicyOmitsDns",
                message=message,
                values={"patch": json_patch("/spec/egress/-", DNS_RULE)},
            )
            return


def _has_port(rule: PolicyRule, target: Listener, *, pod: core_v1.Pod | None = None) -> bool:
    """Return whether a rule applies to a port. Without a pod, every port name counts as a match."""
    has_name = any(
        each.protocol == target.protocol
        and (not pod or target.port in named_ports(pod, target.protocol, str(each.port)))
        for each in rule.named_ports
    )
    has_port = any(
        each.protocol == target.protocol
        and (not each.port or int(each.port) <= target.port <= int(each.end_port or each.port))
        for each in rule.numbered_ports
    )
    return has_port or has_name or not (rule.named_ports or rule.numbered_ports)
