"""Defines how the peer selectors of NetworkPolicies are resolved to IP addresses for each node.

A node knows only its own pods, but a policy can select peers anywhere in the cluster. Sending every pod's
labels to every node would be too expensive. With 1000 nodes and 10 pod changes per second, it would take
10,000 deliveries per second, and most would be useless.

The server therefore evaluates the selectors. A node receives the policies that select one of its pods. For
each distinct peer selector (a PeerQuery), it receives the matching addresses in PeerSlices. A pod change then
sends a few hundred bytes to the nodes that enforce a policy about that pod, and nothing to the others. A
selector for all pods needs no PeerSlice, because it equals the cluster's CIDR.

A node evaluates the selectors for its own pods itself. It knows their labels and addresses, and it receives
the labels of their namespaces. While offline, it can thus keep enforcing the policies on its disk, even for
pods that restart with another address.
"""

from collections.abc import Iterable, Iterator, Mapping
from hashlib import blake2b
from typing import NamedTuple
from zlib import crc32

import msgspec

from edgekube.api.helpers import selectors
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.types import core_v1, meta_v1, networking_v1

PEER_SLICES_PATH = "edgekube/v1/peerslices"
"""The resource path of PeerSlices in the hub's messages. The API server does not serve them."""
BUCKETS = 32
"""The maximum number of PeerSlices for one query. A hash of the node name selects the slice for a pod."""

Labels = Mapping[str, str]


class PeerQuery(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A selector for the peer pods of a NetworkPolicy rule.

    If `port` is set, the query matches only pods with a container port of that name, and also resolves the
    port's number.
    """

    namespace: str = ""
    """The namespace of the pods. If it is "", the `namespaces` selector applies instead."""
    namespaces: meta_v1.LabelSelector | None = None
    pods: meta_v1.LabelSelector | None = None
    """The pod selector. None selects all pods in the namespaces."""
    protocol: str = ""
    port: str = ""

    @property
    def name(self) -> str:
        """A hash that identifies this peer selector. Equal selectors have the same hash."""
        return blake2b(msgspec.json.encode(self, order="sorted"), digest_size=8).hexdigest()

    @property
    def selects_all_pods(self) -> bool:
        """Whether this NetworkPolicy peer selector matches all pods of the cluster."""
        if self.namespaces is None or self.port:
            return False
        return selectors.is_empty(self.namespaces) and (self.pods is None or selectors.is_empty(self.pods))

    def __str__(self) -> str:
        """Describe this peer selector for messages, as in `pods role=api in namespaces team=one`."""
        port = f"{self.protocol.lower()} port {self.port} of " if self.port else ""
        where = self.namespace or f"namespaces {_describe_selector(self.namespaces)}"
        return f"{port}pods {_describe_selector(self.pods)} in {where}"

    def matches(self, namespace: str, labels: Labels, namespace_labels: Labels) -> bool:
        """Return True if this NetworkPolicy peer selector matches a pod, ignoring the pod's ports.

        Args:
            namespace: The name of the pod's namespace.
            labels: The labels of the pod.
            namespace_labels: The labels of the pod's namespace.
        """
        if self.namespace:
            if namespace != self.namespace:
                return False
        elif not selectors.matches(self.namespaces, namespace_labels):
            return False
        return self.pods is None or selectors.matches(self.pods, labels)

    def ports(self, pod: core_v1.Pod) -> tuple[int, ...]:
        """Return the numbers of the pod's ports that have the name `self.port`.

        If this selector has no port name, return (0,), where 0 is a placeholder for "no port".
        """
        return named_ports(pod, self.protocol, self.port) if self.port else (0,)


def _describe_selector(selector: meta_v1.LabelSelector | None) -> str:
    if selector is None or selectors.is_empty(selector):
        return "all"
    terms = [f"{key}={value}" for key, value in sorted(selector.match_labels.items())]
    for requirement in selector.match_expressions:
        values = f" ({' '.join(requirement.values)})" if requirement.values else ""
        terms.append(f"{requirement.key} {requirement.operator}{values}")
    return ",".join(terms)


class PeerSlice(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The addresses of some of the pods that a NetworkPolicy peer selector (PeerQuery) matches.

    A PeerQuery has several PeerSlices, as a Service has several EndpointSlices. `query` is the name of the
    PeerQuery.
    """

    metadata: meta_v1.ObjectMeta = meta_v1.ObjectMeta()
    query: str = ""
    peers: dict[str, dict[int, tuple[str, ...]]] = {}
    """The IPv4 and IPv6 addresses by node name and port number. The port is 0 if the query names none."""


class PolicyRule(NamedTuple):
    """A NetworkPolicy ingress or egress rule, with its peers and ports grouped by type."""

    any_peer: bool
    """The rule lists no peers, so it allows all."""
    queries: tuple[PeerQuery, ...]
    ip_blocks: tuple[networking_v1.IPBlock, ...]
    numbered_ports: tuple[networking_v1.NetworkPolicyPort, ...]
    named_ports: tuple[networking_v1.NetworkPolicyPort, ...]


def parse_rule(
    namespace: str,
    peers: tuple[networking_v1.NetworkPolicyPeer, ...],
    ports: tuple[networking_v1.NetworkPolicyPort, ...],
) -> PolicyRule:
    """Group the peers and ports of a NetworkPolicy rule by type.

    Args:
        namespace: The namespace of the policy, which applies to peers without a namespace selector.
        peers: The `from` or `to` list of the rule.
        ports: The `ports` list of the rule.
    """
    return PolicyRule(
        any_peer=not peers,
        queries=tuple(_query(namespace, peer) for peer in peers if peer.ip_block is None),
        ip_blocks=tuple(peer.ip_block for peer in peers if peer.ip_block is not None),
        numbered_ports=tuple(port for port in ports if not isinstance(port.port, str)),
        named_ports=tuple(port for port in ports if isinstance(port.port, str)),
    )


def _query(namespace: str, peer: networking_v1.NetworkPolicyPeer) -> PeerQuery:
    if peer.namespace_selector is not None:
        return PeerQuery(namespaces=peer.namespace_selector, pods=peer.pod_selector)
    return PeerQuery(namespace=namespace, pods=peer.pod_selector)


def named_port_queries(rule: PolicyRule) -> Iterator[PeerQuery]:
    """Yield the queries that look up the numbers of an egress rule's named ports on its peer pods."""
    # A rule without peers applies to every pod that has such a port.
    yield from _with_ports((_ALL_PODS,) if rule.any_peer else rule.queries, rule)


def ip_block_port_queries(rule: PolicyRule) -> Iterator[PeerQuery]:
    """Yield the queries that look up the numbers of an egress rule's named ports for `ipBlock` peers.

    An `ipBlock` can contain the address of any pod, so the queries select all pods of the cluster.
    """
    yield from _with_ports((_ALL_PODS,) if rule.ip_blocks else (), rule)


def _with_ports(queries: Iterable[PeerQuery], rule: PolicyRule) -> Iterator[PeerQuery]:
    for query in queries:
        for port in rule.named_ports:
            yield msgspec.structs.replace(query, protocol=port.protocol or "TCP", port=str(port.port))


_ALL_PODS = PeerQuery(namespaces=meta_v1.LabelSelector())


def policy_directions(policy: networking_v1.NetworkPolicy) -> tuple[bool, bool]:
    """Return whether a policy restricts ingress and egress, applying the default of `policyTypes`."""
    spec = policy.spec
    if spec.policy_types:
        return "Ingress" in spec.policy_types, "Egress" in spec.policy_types
    return True, bool(spec.egress)


def peer_queries(policy: networking_v1.NetworkPolicy) -> dict[str, PeerQuery]:
    """Return a NetworkPolicy's peer selectors that the server must resolve to pod addresses.

    Each selector is keyed by the hash that identifies it.
    """
    spec = policy.spec
    namespace = policy.metadata.namespace
    ingress, egress = policy_directions(policy)
    queries: list[PeerQuery] = []
    for incoming in spec.ingress if ingress else ():
        queries += parse_rule(namespace, incoming.from_, incoming.ports).queries
    for outgoing in spec.egress if egress else ():
        rule = parse_rule(namespace, outgoing.to, outgoing.ports)
        queries += (*named_port_queries(rule), *ip_block_port_queries(rule))
        # A rule with only named ports needs only the port queries above.
        if rule.numbered_ports or not rule.named_ports:
            queries += rule.queries
    return {query.name: query for query in queries if not query.selects_all_pods}


def named_ports(pod: core_v1.Pod, protocol: str, name: str) -> tuple[int, ...]:
    """Return the numbers of a pod's container ports that have this name and protocol.

    Args:
        pod: The pod. Its regular containers and sidecar containers are searched.
        protocol: "TCP", "UDP" or "SCTP".
        name: The name of the container port.
    """
    sidecars = (c for c in pod.spec.init_containers if c.restart_policy == "Always")
    return tuple(
        sorted(
            {
                port.container_port
                for container in (*pod.spec.containers, *sidecars)
                for port in container.ports
                if port.name == name and (port.protocol or "TCP") == protocol
            }
        )
    )


def is_policy_target(pod: core_v1.Pod) -> bool:
    """Return True if NetworkPolicies apply to a pod.

    They do not apply to pods that use the host network or have terminated.
    """
    return not pod.spec.host_network and pod.status.phase not in TERMINAL_PHASES


def addresses_of(pod: core_v1.Pod) -> tuple[str, ...]:
    """Return a pod's IP addresses from `status.podIPs`, or from `status.podIP` if that is empty."""
    return tuple(item.ip for item in pod.status.pod_ips) or tuple(filter(None, (pod.status.pod_ip,)))


def selects(policy: networking_v1.NetworkPolicy, pod: core_v1.Pod) -> bool:
    """Return True if a policy's podSelector selects a pod."""
    selector = policy.spec.pod_selector or meta_v1.LabelSelector()
    return (
        policy.metadata.namespace == pod.metadata.namespace
        and is_policy_target(pod)
        and selectors.matches(selector, pod.metadata.labels)
    )


def bucket_of(node: str) -> int:
    """Return the index of the PeerSlice that holds the addresses of a node's pods.

    A PeerSlice is an object with some of the pod addresses that a NetworkPolicy peer selector matches.
    """
    return crc32(node.encode()) % BUCKETS
