"""
NetworkPolicy peers: selectors over the pods of the whole cluster, resolved to addresses for each node.

A node knows its own pods; the peers a policy selects may be anywhere. Giving every node every pod's
labels would cost a message to all nodes whenever any pod changes (with 1000 nodes and 10 pod changes a
second: 10,000 deliveries a second, most of them of no use). So the server evaluates the selectors: a
node gets the policies that select one of its pods, and for each distinct selector in them the
addresses it means, in slices, so that one pod's change sends a few hundred bytes to the nodes that
enforce a policy about it and nothing to others. "All pods" needs no answer: that is the cluster's
CIDR. A node answers for its own pods itself (it knows their labels and addresses, and is
told their namespaces' labels), so that without the master what it has on its disk goes on being
enforced, also for pods that come back with another address.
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
"""The path of PeerSlices on the wire; the API does not serve them."""
BUCKETS = 32
"""Slices a query has at most: a node's pods are in the slice chosen by its name."""

Labels = Mapping[str, str]


class PeerQuery(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A selector of peer pods; with `port` only those with a container port of that name, and its number."""

    namespace: str = ""
    """Namespace of the pods; "": those that `namespaces` selects."""
    namespaces: meta_v1.LabelSelector | None = None
    pods: meta_v1.LabelSelector | None = None
    """None: all of the namespaces."""
    protocol: str = ""
    port: str = ""

    @property
    def name(self) -> str:
        """Return a hash of the query: equal queries have equal names."""
        return blake2b(msgspec.json.encode(self, order="sorted"), digest_size=8).hexdigest()

    @property
    def selects_all_pods(self) -> bool:
        """Whether the query selects all pods of the cluster."""
        if self.namespaces is None or self.port:
            return False
        return selectors.is_empty(self.namespaces) and (self.pods is None or selectors.is_empty(self.pods))

    def __str__(self) -> str:
        """Return it for messages: `pods role=api in namespaces team=one`."""
        port = f"{self.protocol.lower()} port {self.port} of " if self.port else ""
        where = self.namespace or f"namespaces {_said(self.namespaces)}"
        return f"{port}pods {_said(self.pods)} in {where}"

    def matches(self, namespace: str, labels: Labels, namespace_labels: Labels) -> bool:
        """Tell whether a pod with these labels is selected, whatever its ports."""
        if self.namespace:
            if namespace != self.namespace:
                return False
        elif not selectors.matches(self.namespaces, namespace_labels):
            return False
        return self.pods is None or selectors.matches(self.pods, labels)

    def ports(self, pod: core_v1.Pod) -> tuple[int, ...]:
        """Return the numbers the pod has for the port: (0,) when none was asked for."""
        return named_ports(pod, self.protocol, self.port) if self.port else (0,)


def _said(selector: meta_v1.LabelSelector | None) -> str:
    if selector is None or selectors.is_empty(selector):
        return "all"
    words = [f"{key}={value}" for key, value in sorted(selector.match_labels.items())]
    for want in selector.match_expressions:
        values = f" ({' '.join(want.values)})" if want.values else ""
        words.append(f"{want.key} {want.operator}{values}")
    return ",".join(words)


class PeerSlice(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Addresses of a part of the pods that a PeerQuery selects; `query` is its name (as EndpointSlices of a Service)."""

    metadata: meta_v1.ObjectMeta = meta_v1.ObjectMeta()
    query: str = ""
    peers: dict[str, dict[int, tuple[str, ...]]] = {}
    """By node and port number (0 when the query names none): addresses of both families."""


class PolicyRule(NamedTuple):
    """An ingress or egress rule, sorted: peers by selectors and by address, ports by number and by name."""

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
    """Parse the peers and ports of a rule of a policy in `namespace`."""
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
    """Yield the queries for the named ports of an egress rule: the peers' ports, not the pod's own."""
    # With no peers named, whatever pod has such a port.
    yield from _with_ports((_EVERYBODY,) if rule.any_peer else rule.queries, rule)


def ip_block_port_queries(rule: PolicyRule) -> Iterator[PeerQuery]:
    """Yield the queries for an egress rule's named ports of pods in its blocks of addresses."""
    yield from _with_ports((_EVERYBODY,) if rule.ip_blocks else (), rule)


def _with_ports(found: Iterable[PeerQuery], rule: PolicyRule) -> Iterator[PeerQuery]:
    for query in found:
        for port in rule.named_ports:
            yield msgspec.structs.replace(query, protocol=port.protocol or "TCP", port=str(port.port))


_EVERYBODY = PeerQuery(namespaces=meta_v1.LabelSelector())


def policy_directions(policy: networking_v1.NetworkPolicy) -> tuple[bool, bool]:
    """Tell whether a policy restricts ingress and egress (spec.policyTypes and its default)."""
    spec = policy.spec
    if spec.policy_types:
        return "Ingress" in spec.policy_types, "Egress" in spec.policy_types
    return True, bool(spec.egress)


def peer_queries(policy: networking_v1.NetworkPolicy) -> dict[str, PeerQuery]:
    """Return the queries a policy needs resolved, by name."""
    spec = policy.spec
    namespace = policy.metadata.namespace
    ingress, egress = policy_directions(policy)
    found: list[PeerQuery] = []
    for incoming in spec.ingress if ingress else ():
        found += parse_rule(namespace, incoming.from_, incoming.ports).queries
    for outgoing in spec.egress if egress else ():
        rule = parse_rule(namespace, outgoing.to, outgoing.ports)
        found += (*named_port_queries(rule), *ip_block_port_queries(rule))
        # Without a port by number nothing is asked of the peers alone.
        if rule.numbered_ports or not rule.named_ports:
            found += rule.queries
    return {query.name: query for query in found if not query.selects_all_pods}


def named_ports(pod: core_v1.Pod, protocol: str, name: str) -> tuple[int, ...]:
    """Return the numbers of the pod's container ports of that name and protocol."""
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
    """Tell whether policies apply to a pod: it has an address of its own and has not terminated."""
    return not pod.spec.host_network and pod.status.phase not in TERMINAL_PHASES


def addresses_of(pod: core_v1.Pod) -> tuple[str, ...]:
    """Return a pod's addresses (status.podIPs)."""
    return tuple(item.ip for item in pod.status.pod_ips) or tuple(filter(None, (pod.status.pod_ip,)))


def selects(policy: networking_v1.NetworkPolicy, pod: core_v1.Pod) -> bool:
    """Tell whether a policy's podSelector selects a pod."""
    selector = policy.spec.pod_selector or meta_v1.LabelSelector()
    return (
        policy.metadata.namespace == pod.metadata.namespace
        and is_policy_target(pod)
        and selectors.matches(selector, pod.metadata.labels)
    )


def bucket_of(node: str) -> int:
    """Return the number of the PeerSlice that holds a node's pods."""
    return crc32(node.encode()) % BUCKETS
