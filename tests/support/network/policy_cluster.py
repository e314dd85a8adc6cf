"""An in-memory model of pods on two nodes, for testing how NetworkPolicies are planned.

It includes a simple reference implementation of the NetworkPolicy semantics.
"""

from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network

import msgspec

from edgekube.agent.network.policies.plan import PolicyInputs, plan_policies
from edgekube.api.types import core_v1, meta_v1, networking_v1
from edgekube.host.network.base import Transport
from edgekube.protocol.network_policy import PeerSlice, addresses_of, is_policy_target, peer_queries
from edgekube.testing.network_policy import MemoryPolicyRules
from tests.support.pods import build_pod

TCP = Transport.TCP
UDP = Transport.UDP
SCTP = Transport.SCTP
CLUSTER = ("10.244.0.0/16", "fd00:244::/48")


def policy(name="policy", namespace="default", **spec):
    """Return a NetworkPolicy as the API server stores it."""
    tree = {"podSelector": {}, **spec}
    tree.setdefault("policyTypes", ["Ingress", "Egress"] if tree.get("egress") else ["Ingress"])
    meta = meta_v1.ObjectMeta(name=name, namespace=namespace)
    return networking_v1.NetworkPolicy(
        metadata=meta, spec=msgspec.convert(tree, networking_v1.NetworkPolicySpec)
    )


def pod(name, address, *, namespace="default", node="n1", ports=(), host=False, phase="", **labels):
    return build_pod(
        name,
        {"nodeName": node, "hostNetwork": host or None},
        container={"ports": tuple(ports)},
        status=core_v1.PodStatus(
            pod_ip=address, pod_ips=(core_v1.PodIP(ip=address), core_v1.PodIP(ip=six(address))), phase=phase
        ),
        namespace=namespace,
        uid=f"{namespace}-{name}",
        labels=labels,
    )


def sel(**labels):
    return {"matchLabels": labels}


def peers(*found):
    """Return an ingress rule list with one rule that allows these peers."""
    return [{"from": list(found)}]


def six(address):
    """Return the IPv6 address that corresponds to an IPv4 address."""
    return f"fd00:244::{address.replace('.', ':')}"


def port(name, number, protocol="TCP"):
    return core_v1.ContainerPort(name=name, container_port=number, protocol=protocol)


@dataclass
class PolicyCluster:
    """The pods, namespaces and policies of a cluster. By default, `n1` is the node under test."""

    pods: list
    namespaces: dict
    policies: list = field(default_factory=list)

    def policy_inputs(self, node="n1"):
        """Return the inputs from which the node plans its policy rules."""
        own = [item for item in self.pods if item.spec.node_name == node]
        return PolicyInputs(
            node_name=node,
            cluster_cidrs=CLUSTER,
            policies=self.policies,
            pods=own,
            addresses={item.metadata.uid: addresses_of(item) for item in own if not item.spec.host_network},
            namespaces={item.metadata.namespace: self.namespaces[item.metadata.namespace] for item in own},
            slices=self.slices(),
        )

    def slices(self):
        """Resolve every peer query against all pods, and return one PeerSlice per query."""
        queries = {name: query for item in self.policies for name, query in peer_queries(item).items()}
        slices = []
        for name, query in queries.items():
            peers = {}
            for item in self.pods:
                labels = self.namespaces[item.metadata.namespace]
                if is_policy_target(item) and query.matches(
                    item.metadata.namespace, item.metadata.labels, labels
                ):
                    for number in query.ports(item):
                        numbers = peers.setdefault(item.spec.node_name, {})
                        numbers[number] = (*numbers.get(number, ()), *addresses_of(item))
            slices.append(PeerSlice(metadata=meta_v1.ObjectMeta(name=name), query=name, peers=peers))
        return slices

    async def rules_per_node(self):
        """Return in-memory policy rules for each node."""
        rules = {}
        for node in sorted({item.spec.node_name for item in self.pods}):
            rules[node] = MemoryPolicyRules()
            await rules[node].replace(plan_policies(self.policy_inputs(node)))
        return list(rules.values())


def address(cluster, name):
    """Return the IP address of `namespace/pod`, or of `pod` in the default namespace.

    If no pod has that name, return the name unchanged, so that an IP address can be passed.
    """
    namespace, _, bare = name.rpartition("/")
    for item in cluster.pods:
        if (item.metadata.namespace, item.metadata.name) == (namespace or "default", bare):
            return item.status.pod_ip
    return name


def reference_allows(cluster, source, target, transport, number):
    """Return whether a packet is allowed, by following the API documentation literally."""
    if source == target:
        return True
    pods_by_address = {
        end: item for item in cluster.pods if is_policy_target(item) for end in addresses_of(item)
    }
    return _direction_allows(
        cluster, pods_by_address, "Egress", source, target, transport, number
    ) and _direction_allows(cluster, pods_by_address, "Ingress", source, target, transport, number)


def _direction_allows(cluster, pods_by_address, kind, source, target, transport, number):
    subject = pods_by_address.get(source if kind == "Egress" else target)
    other = target if kind == "Egress" else source
    selecting_policies = [
        item
        for item in cluster.policies
        if subject is not None
        and item.metadata.namespace == subject.metadata.namespace
        and kind in item.spec.policy_types
        and _selected(item.spec.pod_selector, subject.metadata.labels)
    ]
    if not selecting_policies:
        return True
    for item in selecting_policies:
        for rule in item.spec.egress if kind == "Egress" else item.spec.ingress:
            peers = rule.to if kind == "Egress" else rule.from_
            peer_matches = not peers or any(
                _is_peer(cluster, pods_by_address, item, peer, other) for peer in peers
            )
            port_matches = not rule.ports or any(
                _is_port(pods_by_address.get(target), p, transport, number) for p in rule.ports
            )
            if peer_matches and port_matches:
                return True
    return False


def _is_peer(cluster, pods_by_address, item, peer, other):
    if peer.ip_block is not None:
        inside = ip_address(other) in ip_network(peer.ip_block.cidr, strict=False)
        return inside and not any(
            ip_address(other) in ip_network(e, strict=False) for e in peer.ip_block.except_
        )
    found = pods_by_address.get(other)
    if found is None:
        return False
    if peer.namespace_selector is None:
        if found.metadata.namespace != item.metadata.namespace:
            return False
    elif not _selected(peer.namespace_selector, cluster.namespaces[found.metadata.namespace]):
        return False
    return peer.pod_selector is None or _selected(peer.pod_selector, found.metadata.labels)


def _selected(selector, labels):
    if any(labels.get(key) != value for key, value in selector.match_labels.items()):
        return False
    for requirement in selector.match_expressions:
        has = requirement.key in labels
        verdict = {
            "In": has and labels.get(requirement.key) in requirement.values,
            "NotIn": not has or labels[requirement.key] not in requirement.values,
            "Exists": has,
            "DoesNotExist": not has,
        }
        if not verdict[requirement.operator]:
            return False
    return True


def _is_port(target, policy_port, transport, number):
    if transport is None or (policy_port.protocol or "TCP") != transport.name:
        return False
    if policy_port.port is None:
        return True
    if isinstance(policy_port.port, int):
        return policy_port.port <= number <= (policy_port.end_port or policy_port.port)
    return target is not None and any(
        (p.name, p.protocol, p.container_port) == (policy_port.port, transport.name, number)
        for container in target.spec.containers
        for p in container.ports
    )
