"""Compute the NetworkPolicy rules of one node by resolving selectors to pod addresses.

The functions in this module do no I/O.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_network

from edgekube.api.edge.dns import DNS_LISTEN_PORT, DNS_NAMESPACE, DNS_POD_LABEL, DNS_PORTS
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, networking_v1
from edgekube.client.control.object_errors import ObjectErrors
from edgekube.client.control.selector_index import SelectorIndex
from edgekube.host.network.base import Transport
from edgekube.host.network.policy import (
    AllowRule,
    DesiredPolicies,
    Direction,
    IsolatedPod,
    PodPort,
    Policy,
    PortRange,
)
from edgekube.protocol.network_policy import (
    PeerQuery,
    PeerSlice,
    PolicyRule,
    ip_block_port_queries,
    is_policy_target,
    named_port_queries,
    named_ports,
    parse_rule,
    policy_directions,
    selects,
)

_DNS_PORT = 53
Ports = tuple[networking_v1.NetworkPolicyPort, ...]
Network = IPv4Network | IPv6Network
_Local = tuple[core_v1.Pod, tuple[str, ...]]
"""A pod on this node and its IP addresses."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PolicyInputs:
    """The cluster state that a node's NetworkPolicy rules depend on."""

    node_name: str
    cluster_cidrs: tuple[str, ...]
    """The CIDRs that contain the addresses of all pods in the cluster."""
    dns_address: str = ""
    """The IP address of cluster DNS, or "" if there is none."""
    policies: Collection[networking_v1.NetworkPolicy] = ()
    pods: Collection[core_v1.Pod] = ()
    """The pods on this node."""
    addresses: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """The addresses that are actually assigned to the pods on this node, by pod UID."""
    namespaces: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    """The labels of kube-system and of the namespaces that have pods on this node, by namespace name."""
    slices: Collection[PeerSlice] = ()


@dataclass(slots=True)
class _Draft:
    """The intermediate state from which a node's NetworkPolicy rules are built."""

    inputs: PolicyInputs
    local: list[_Local]
    """The pods on this node that policies can apply to."""
    slices_by_query: dict[str, list[PeerSlice]]
    local_by_label: Mapping[tuple[str, str], Collection[_Local]]
    """The pods in `local`, indexed by each of their labels."""
    policies: dict[Policy, tuple[AllowRule, ...]] = field(default_factory=dict)
    addresses: dict[str, frozenset[str]] = field(default_factory=dict)
    port_sets: dict[str, frozenset[PodPort]] = field(default_factory=dict)
    isolated: dict[IsolatedPod, list[Policy]] = field(default_factory=dict)
    descriptions: dict[str, str] = field(default_factory=dict)


def plan_policies(inputs: PolicyInputs, errors: ObjectErrors | None = None) -> DesiredPolicies:
    """Return the NetworkPolicies to enforce on the node, with selectors resolved to addresses.

    A policy that causes an exception is reported to `errors`.
    """
    slices_by_query: dict[str, list[PeerSlice]] = {}
    for piece in inputs.slices:
        slices_by_query.setdefault(piece.query, []).append(piece)
    local = [
        (pod, inputs.addresses[pod.metadata.uid])
        for pod in inputs.pods
        if pod.metadata.uid in inputs.addresses and is_policy_target(pod)
    ]
    draft = _Draft(inputs, local, slices_by_query, _by_label(local))
    for policy, selected in _selected(inputs.policies, local):
        try:
            _add(draft, policy, selected)
        except Exception as error:  # noqa: BLE001 - `report` logs it
            # An invalid policy must not affect the others. It isolates its pods and allows no traffic.
            (errors or ObjectErrors()).report(policy, error, component="network-policies")
            _add_deny_all(draft, policy, selected)
    return DesiredPolicies(
        isolated={pod: tuple(sorted(names, key=str)) for pod, names in draft.isolated.items()},
        policies=draft.policies,
        addresses=draft.addresses,
        port_sets=draft.port_sets,
        descriptions=draft.descriptions,
    )


def _by_label(local: Iterable[_Local]) -> dict[tuple[str, str], list[_Local]]:
    found: dict[tuple[str, str], list[_Local]] = {}
    for item in local:
        for label in item[0].metadata.labels.items():
            found.setdefault(label, []).append(item)
    return found


def _selected(
    policies: Iterable[networking_v1.NetworkPolicy], local: Iterable[_Local]
) -> Iterator[tuple[networking_v1.NetworkPolicy, list[_Local]]]:
    """Yield each NetworkPolicy that selects pods on this node, together with those pods.

    The policies are sorted by namespace and name.
    """
    by_key = {key_of(policy): policy for policy in policies}
    index: SelectorIndex[Key] = SelectorIndex()
    for key, policy in by_key.items():
        index.put(key, key.namespace, policy.spec.pod_selector)
    selected: dict[Key, list[_Local]] = {}
    for item in local:
        pod = item[0]
        for key in index.candidates(pod.metadata.namespace, pod.metadata.labels):
            if selects(by_key[key], pod):
                selected.setdefault(key, []).append(item)
    for key in sorted(selected):
        yield by_key[key], selected[key]


def _add(draft: _Draft, policy: networking_v1.NetworkPolicy, selected: Collection[_Local]) -> None:
    name = f"{policy.metadata.namespace}/{policy.metadata.name}"
    namespace = policy.metadata.namespace
    ingress, egress = policy_directions(policy)
    if ingress:
        rules = (parse_rule(namespace, rule.from_, rule.ports) for rule in policy.spec.ingress)
        key = Policy(Direction.INGRESS, name)
        draft.policies[key] = tuple(
            grant for rule in rules for grant in _ingress_rules(draft, namespace, rule, selected)
        )
        _isolate(draft, key, selected)
    if egress:
        rules = (parse_rule(namespace, rule.to, rule.ports) for rule in policy.spec.egress)
        key = Policy(Direction.EGRESS, name)
        draft.policies[key] = tuple(grant for rule in rules for grant in _egress_rules(draft, rule))
        _isolate(draft, key, selected)


def _add_deny_all(draft: _Draft, policy: networking_v1.NetworkPolicy, selected: Collection[_Local]) -> None:
    """Isolate the pods that a NetworkPolicy selects, without allowing any traffic."""
    for direction, restricted in zip(
        (Direction.INGRESS, Direction.EGRESS), policy_directions(policy), strict=True
    ):
        key = Policy(direction, f"{policy.metadata.namespace}/{policy.metadata.name}")
        if restricted and key not in draft.policies:
            draft.policies[key] = ()
            _isolate(draft, key, selected)


def _isolate(draft: _Draft, policy: Policy, selected: Iterable[_Local]) -> None:
    for address in (address for _pod, addresses in selected for address in addresses):
        draft.isolated.setdefault(IsolatedPod(policy.direction, address), []).append(policy)


def _ingress_rules(
    draft: _Draft, namespace: str, rule: PolicyRule, selected: Collection[_Local]
) -> Iterator[AllowRule]:
    """Yield the packet filter's allow rules for a NetworkPolicy ingress rule.

    Named ports are resolved on the pods that the policy selects.
    """
    port_sets = tuple(_local_port_set(draft, namespace, port, selected) for port in rule.named_ports)
    peers, cidrs = _peers(draft, rule)
    if rule.any_peer or peers or cidrs:
        yield AllowRule(
            any_peer=rule.any_peer,
            peers=peers,
            cidrs=cidrs,
            ports=_ranges(rule.numbered_ports),
            port_sets=port_sets,
        )


def _egress_rules(draft: _Draft, rule: PolicyRule) -> Iterator[AllowRule]:
    """Yield the packet filter's allow rules for a NetworkPolicy egress rule.

    A named port is looked up in each destination pod, which gives a set of (address, port) pairs. The pairs
    already identify the destination pods, so an allow rule that uses them does not list those pods again.
    """
    if rule.numbered_ports or not rule.named_ports:
        peers, cidrs = _peers(draft, rule)
        if rule.any_peer or peers or cidrs:
            yield AllowRule(
                any_peer=rule.any_peer, peers=peers, cidrs=cidrs, ports=_ranges(rule.numbered_ports)
            )
    if dns_ports := _dns_ports(draft.inputs, rule):
        yield AllowRule(cidrs=(str(ip_network(draft.inputs.dns_address)),), ports=dns_ports)
    port_sets = tuple(_peer_port_set(draft, query) for query in named_port_queries(rule))
    if port_sets:
        yield AllowRule(any_peer=True, port_sets=port_sets)
    cidrs = (
        _collapsed(cidr for block in rule.ip_blocks for cidr in block_cidrs(block))
        if rule.named_ports
        else ()
    )
    if cidrs:
        yield AllowRule(
            cidrs=cidrs,
            port_sets=tuple(_peer_port_set(draft, query) for query in ip_block_port_queries(rule)),
        )


def _dns_ports(inputs: PolicyInputs, rule: PolicyRule) -> tuple[PortRange, ...]:
    """Return the ports of the node's DNS server that an egress rule allows.

    Policies are written for clusters in which DNS is a pod. The rule therefore allows a port if it would
    allow port 53 of a CoreDNS pod, or of the cluster DNS address.
    """
    if not inputs.dns_address or not (rule.any_peer or _selects_dns(inputs, rule)):
        return ()
    numbered = _ranges(rule.numbered_ports)
    named = {(port.port, port.protocol or "TCP") for port in rule.named_ports}
    return tuple(
        PortRange(Transport[protocol], DNS_LISTEN_PORT, DNS_LISTEN_PORT)
        for name, protocol in DNS_PORTS
        if not (numbered or named)
        or (name, protocol) in named
        or any(each.transport.name == protocol and each.first <= _DNS_PORT <= each.last for each in numbered)
    )


def _selects_dns(inputs: PolicyInputs, rule: PolicyRule) -> bool:
    namespace_labels = inputs.namespaces.get(DNS_NAMESPACE, {"kubernetes.io/metadata.name": DNS_NAMESPACE})
    if any(query.matches(DNS_NAMESPACE, dict([DNS_POD_LABEL]), namespace_labels) for query in rule.queries):
        return True
    allowed = [ip_network(cidr) for block in rule.ip_blocks for cidr in block_cidrs(block)]
    targets = [ip_network(cidr) for cidr in (inputs.dns_address, *inputs.cluster_cidrs)]
    return any(
        target.network_address in block and target.broadcast_address in block
        for target in targets
        for block in allowed
    )


def _local_port_set(
    draft: _Draft,
    namespace: str,
    port: networking_v1.NetworkPolicyPort,
    selected: Iterable[_Local],
) -> str:
    """Resolve a NetworkPolicy's named port on the local pods that the policy selects.

    Returns:
        The name of the resulting set of addresses and ports in `draft.port_sets`.
    """
    protocol = port.protocol or "TCP"
    name = f"{namespace}/{protocol.lower()}/{port.port}"
    found = frozenset(
        PodPort(address, Transport[protocol], number)
        for pod, addresses in selected
        for address in addresses
        for number in named_ports(pod, protocol, str(port.port))
    )
    # Policies in one namespace can share the set, because each one only applies to the pods that it isolates.
    draft.port_sets[name] = draft.port_sets.get(name, frozenset()) | found
    return name


def _peers(draft: _Draft, rule: PolicyRule) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the peers that a NetworkPolicy rule allows, as (address set names, CIDRs)."""
    cidrs = [cidr for block in rule.ip_blocks for cidr in block_cidrs(block)]
    names: list[str] = []
    for query in rule.queries:
        if query.selects_all_pods:
            cidrs += draft.inputs.cluster_cidrs
            continue
        name = query.name
        names.append(name)
        if name not in draft.addresses:
            draft.addresses[name] = frozenset(address for address, _port in _resolve_query(draft, query))
            draft.descriptions[name] = str(query)
    return tuple(sorted(set(names))), _collapsed(cidrs)


def _peer_port_set(draft: _Draft, query: PeerQuery) -> str:
    """Resolve a named port on the pods that a NetworkPolicy peer selector matches.

    Returns:
        The name of the resulting set of addresses and ports in `draft.port_sets`.
    """
    name = query.name
    if name not in draft.port_sets:
        transport = Transport[query.protocol]
        draft.descriptions[name] = str(query)
        draft.port_sets[name] = frozenset(
            PodPort(address, transport, port) for address, port in _resolve_query(draft, query)
        )
    return name


def _resolve_query(draft: _Draft, query: PeerQuery) -> Iterator[tuple[str, int]]:
    """Yield the address and port of each pod that a NetworkPolicy peer selector matches.

    Pods on other nodes come from the PeerSlices that the server computes. Pods on this node are matched
    locally.
    """
    for peer_slice in draft.slices_by_query.get(query.name, ()):
        for node, ports in peer_slice.peers.items():
            if node != draft.inputs.node_name:
                for port, addresses in ports.items():
                    yield from ((address, port) for address in addresses)
    for pod, addresses in _local_candidates(draft, query):
        meta = pod.metadata
        if query.matches(meta.namespace, meta.labels, draft.inputs.namespaces.get(meta.namespace, {})):
            yield from ((address, port) for port in query.ports(pod) for address in addresses)


def _local_candidates(draft: _Draft, query: PeerQuery) -> Collection[_Local]:
    required_labels = query.pods.match_labels if query.pods is not None else {}
    return draft.local_by_label.get(min(required_labels.items()), ()) if required_labels else draft.local


def _ranges(ports: Ports) -> tuple[PortRange, ...]:
    found = []
    for port in ports:
        transport = Transport[port.protocol or "TCP"]
        if not isinstance(port.port, int):
            found.append(PortRange(transport))
        else:
            found.append(PortRange(transport, port.port, max(port.port, port.end_port or 0)))
    return tuple(sorted(set(found), key=lambda item: (item.transport.value, item.first, item.last)))


def block_cidrs(block: networking_v1.IPBlock) -> tuple[str, ...]:
    """Return the CIDRs that cover an IPBlock without its `except` ranges."""
    whole = ip_network(block.cidr, strict=False)
    exceptions = (ip_network(part, strict=False) for part in block.except_)
    spans = sorted(_span(exception) for exception in exceptions if exception.version == whole.version)
    start, end = _span(whole)
    cidrs: list[str] = []
    for first, after in (*spans, (end, end)):
        stop = min(first, end)
        while start < stop:
            # Take the largest network that starts at this address and fits into the range.
            bits = min(start & -start or stop, stop - start).bit_length() - 1
            cidrs.append(str(type(whole)((start, whole.max_prefixlen - bits))))
            start += 1 << bits
        start = max(start, after)
    return tuple(cidrs)


def _span(network: Network) -> tuple[int, int]:
    """Return the first address of a network and the address after its last, as integers."""
    return int(network.network_address), int(network.broadcast_address) + 1


def _collapsed(cidrs: Iterable[str]) -> tuple[str, ...]:
    ipv4: list[IPv4Network] = []
    ipv6: list[IPv6Network] = []
    for cidr in cidrs:
        network = ip_network(cidr)
        if isinstance(network, IPv4Network):
            ipv4.append(network)
        else:
            ipv6.append(network)
    return (*map(str, collapse_addresses(ipv4)), *map(str, collapse_addresses(ipv6)))
