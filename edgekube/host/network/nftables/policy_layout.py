"""Translates NetworkPolicies into nftables chains, sets and rules.

Each IP family has one table with two base chains at the forward hook. A third at the input hook checks
connections to cluster DNS and to Services that this node serves itself. Other traffic between the node and
its pods is never filtered. `nft list table ip edgekube-policies` shows:

- The maps `isolated-egress` and `isolated-ingress`, which map a pod's address to a chain. Pods that are
  selected by the same policies share that chain.
- One chain for each policy and direction, which accepts the traffic that the policy allows.
- One set for each peer selector.

When peers change, only set elements are updated. A chain changes only when its policy changes.

The functions in this module do no I/O. They only add messages to a `Transaction`.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from hashlib import blake2b
from itertools import product

from edgekube.api.edge.dns import DNS_LISTEN_PORT
from edgekube.api.edge.reserved_ports import FORWARDED_API
from edgekube.host.network.base import Transport
from edgekube.host.network.nftables import expressions as nft
from edgekube.host.network.nftables.families import FAMILIES, AddressFamily
from edgekube.host.network.nftables.transaction import (
    ANONYMOUS_SET,
    FORWARD,
    INPUT,
    PORT,
    PROTOCOL,
    DataType,
    Hook,
    Transaction,
)
from edgekube.host.network.policy import (
    LAST_PORT,
    AllowRule,
    DesiredPolicies,
    Direction,
    PodPort,
    Policy,
    PortRange,
)

SELF_TRAFFIC = "itself"
FIXED_RULES = 11
"""The number of rules that `write_base_rules` writes."""
_MAX_NAME_BYTES = 200
"""The length above which a name is shortened with a hash. The kernel's limit is 256 bytes."""
_PRIORITIES = {Direction.EGRESS: -1, Direction.INGRESS: 0}
"""Egress is checked first. An `accept` ends only that base chain, so the ingress chain still runs."""

Keys = frozenset[bytes]


def policies_of_family(desired: DesiredPolicies, family: AddressFamily) -> DesiredPolicies:
    """Restrict the NetworkPolicies to the addresses of one IP family.

    The result is empty if no pod that a policy selects has an address in that family.
    """
    in_family = family.__contains__
    isolated = {pod: names for pod, names in desired.isolated.items() if in_family(pod.address)}
    if not isolated:
        return DesiredPolicies()
    return DesiredPolicies(
        isolated=isolated,
        policies={
            policy: tuple(replace(rule, cidrs=tuple(filter(in_family, rule.cidrs))) for rule in allow_rules)
            for policy, allow_rules in desired.policies.items()
        },
        addresses={
            name: frozenset(filter(in_family, members)) for name, members in desired.addresses.items()
        },
        port_sets={
            name: frozenset(pod_port for pod_port in members if in_family(pod_port.address))
            for name, members in desired.port_sets.items()
        },
        descriptions=desired.descriptions,
    )


def isolated_pods_map(direction: Direction) -> str:
    """Return the name of the nftables map of pods that are isolated for ingress or egress."""
    return f"isolated-{direction.value}"


def chain_of(policy: Policy) -> str:
    """Return the name of the nftables chain for a NetworkPolicy."""
    name = str(policy)
    return name if len(name) <= _MAX_NAME_BYTES else f"{name[:_MAX_NAME_BYTES]}-{_digest(name)}"


def pods_chain_of(direction: Direction, policies: tuple[Policy, ...]) -> str:
    """Return the name of the nftables chain for pods selected by these NetworkPolicies and no others."""
    return f"pods-{direction.value}-{_digest(' '.join(map(str, policies)))}"


def peers_set_of(name: str) -> str:
    """Return the name of the nftables set that holds the addresses of NetworkPolicy peers."""
    return f"peers-{name}"


def ports_set_of(name: str) -> str:
    """Return the name of the nftables set that holds a NetworkPolicy's named ports."""
    return f"ports-{name}" if len(name) <= _MAX_NAME_BYTES else f"ports-{_digest(name)}"


def _digest(text: str) -> str:
    return blake2b(text.encode(), digest_size=6).hexdigest()


@dataclass(frozen=True)
class PolicyTable:
    """The nftables chains, maps and sets that enforce NetworkPolicies for one IP family."""

    desired: DesiredPolicies = field(default_factory=DesiredPolicies)
    family: AddressFamily = FAMILIES[0]

    @cached_property
    def groups(self) -> dict[str, tuple[Policy, ...]]:
        """The NetworkPolicies for each group of pods, keyed by the group's nftables chain.

        A group consists of the pods that the same policies select.
        """
        return {pods_chain_of(pod.direction, names): names for pod, names in self.desired.isolated.items()}

    @cached_property
    def chains(self) -> dict[str, tuple[Direction, tuple[AllowRule, ...]]]:
        """The direction and the allow rules of each NetworkPolicy, by nftables chain name."""
        return {
            chain_of(policy): (policy.direction, allow_rules)
            for policy, allow_rules in self.desired.policies.items()
        }

    @cached_property
    def pods(self) -> dict[tuple[str, bytes], str]:
        """The nftables chain of each pod that a NetworkPolicy isolates.

        Each key is the name of an nftables map and the pod's packed IP address.
        """
        return {
            (isolated_pods_map(pod.direction), nft.address_key(pod.address)): pods_chain_of(
                pod.direction, names
            )
            for pod, names in self.desired.isolated.items()
        }

    @cached_property
    def self_pairs(self) -> Keys:
        """The nftables (source, destination) keys that match traffic from a pod to itself.

        There is one key for each pod that a NetworkPolicy isolates.
        """
        return frozenset(key * 2 for _map, key in self.pods)

    @cached_property
    def sets(self) -> dict[str, frozenset[str] | frozenset[PodPort]]:
        """The members of each nftables set of NetworkPolicy peers or named ports, by set name."""
        peers = {peers_set_of(name): members for name, members in self.desired.addresses.items()}
        return {**peers, **{ports_set_of(name): members for name, members in self.desired.port_sets.items()}}

    def count(self) -> tuple[int, Mapping[str, int]]:
        """Return the expected sizes of the nftables table for NetworkPolicies.

        These are the number of rules and the number of elements in each set.
        """
        rules = FIXED_RULES + sum(len(names) + 1 for names in self.groups.values())
        rules += sum(
            len(_conditions(rule)) for _direction, allow_rules in self.chains.values() for rule in allow_rules
        )
        elements = {name: len(held) for name, held in self.sets.items()}
        elements[SELF_TRAFFIC] = len(self.self_pairs)
        for direction in Direction:
            name = isolated_pods_map(direction)
            elements[name] = sum(1 for held, _key in self.pods if held == name)
        return rules, elements


def write_base_rules(change: Transaction, family: AddressFamily = FAMILIES[0]) -> None:
    """Write the chains and sets that all NetworkPolicies share into an empty nftables table."""
    change.add_set(SELF_TRAFFIC, [family.field, family.field])
    for direction, priority in _PRIORITIES.items():
        change.add_verdict_map(isolated_pods_map(direction), [family.field])
        chain = f"judge-{direction.value}"
        change.add_chain(chain, hook=Hook("filter", FORWARD, priority))
        change.add_rule(chain, nft.established(), nft.accept(), comment="answers")
        source = family.source(nft.FIRST)
        target = family.destination(nft.FIRST + family.registers)
        change.add_rule(
            chain,
            source,
            target,
            nft.lookup(SELF_TRAFFIC),
            nft.accept(),
            comment="pods that reach themselves",
        )
        pod = (family.source if direction is Direction.EGRESS else family.destination)(nft.FIRST)
        change.add_rule(chain, pod, nft.lookup(isolated_pods_map(direction), into=nft.VERDICT))
    chain = "judge-egress-to-node"
    change.add_chain(chain, hook=Hook("filter", INPUT, _PRIORITIES[Direction.EGRESS]))
    change.add_rule(chain, nft.established(), nft.accept(), comment="answers")
    judge = family.source(nft.FIRST) + nft.lookup(isolated_pods_map(Direction.EGRESS), into=nft.VERDICT)
    change.add_rule(chain, nft.match_translated_destination(), judge, comment="Services on this node")
    for transport in (Transport.UDP, Transport.TCP):
        dns = nft.match_protocol(transport) + nft.match_ports(DNS_LISTEN_PORT, DNS_LISTEN_PORT)
        change.add_rule(chain, dns, judge, comment="the DNS server's own port")
    api = nft.match_protocol(Transport.TCP) + nft.match_ports(FORWARDED_API, FORWARDED_API)
    change.add_rule(chain, api, judge, comment="the forwarded API port")


def write_change(change: Transaction, old: PolicyTable, new: PolicyTable) -> None:
    """Add the changes between two nftables tables for NetworkPolicies to a transaction.

    Args:
        change: The transaction to add the changes to.
        old: The table that is currently in the kernel.
        new: The desired table.
    """
    new_sets = {name: held for name, held in new.sets.items() if name not in old.sets}
    for name in new_sets:
        change.add_set(name, _key_of(name, new.family))
    changed = {name for name in new.chains.keys() & old.chains.keys() if new.chains[name] != old.chains[name]}
    added = [*(new.chains.keys() - old.chains.keys()), *(new.groups.keys() - old.groups.keys())]
    removed = [*(old.groups.keys() - new.groups.keys()), *(old.chains.keys() - new.chains.keys())]
    for chain in sorted(added):
        change.add_chain(chain)
    for chain in (*removed, *sorted(changed)):
        change.flush_chain(chain)
    _remove_elements(change, old, new)
    for chain in sorted(changed | (new.chains.keys() - old.chains.keys())):
        _write_policy(change, chain, new)
    for chain in sorted(new.groups.keys() - old.groups.keys()):
        _write_group(change, chain, new.groups[chain])
    _add_elements(change, old, new)
    for chain in removed:
        change.delete_chain(chain)
    for name in old.sets.keys() - new.sets.keys():
        change.delete_set(name)


def _remove_elements(change: Transaction, old: PolicyTable, new: PolicyTable) -> None:
    for name in old.sets.keys() & new.sets.keys():
        change.delete_elements(name, _keys(old.sets[name] - new.sets[name]))
    change.delete_elements(SELF_TRAFFIC, old.self_pairs - new.self_pairs)
    for direction in Direction:
        name = isolated_pods_map(direction)
        keys = [
            key
            for (map_name, key), chain in old.pods.items()
            if map_name == name and new.pods.get((map_name, key)) != chain
        ]
        change.delete_elements(name, keys)


def _add_elements(change: Transaction, old: PolicyTable, new: PolicyTable) -> None:
    empty: frozenset[str] = frozenset()
    for name, entry in new.sets.items():
        change.add_elements(name, _keys(entry - old.sets.get(name, empty)))
    change.add_elements(SELF_TRAFFIC, new.self_pairs - old.self_pairs)
    for direction in Direction:
        name = isolated_pods_map(direction)
        verdicts = [
            (key, nft.goto_chain(chain))
            for (entry, key), chain in new.pods.items()
            if entry == name and old.pods.get((entry, key)) != chain
        ]
        change.add_verdicts(name, verdicts)


def _write_group(change: Transaction, chain: str, policies: tuple[Policy, ...]) -> None:
    for policy in policies:
        change.add_rule(chain, nft.jump(chain_of(policy)))
    names = ", ".join(policy.name for policy in policies)
    change.add_rule(chain, nft.counter(), nft.drop(), comment=f"not allowed by {names}"[:120])


def _write_policy(change: Transaction, chain: str, layout: PolicyTable) -> None:
    direction, allow_rules = layout.chains[chain]
    family = layout.family
    descriptions = layout.desired.descriptions
    peer = (family.source if direction is Direction.INGRESS else family.destination)(nft.FIRST)
    for rule in allow_rules:
        for peers, ports in _conditions(rule):
            expressions: list[bytes] = []
            if isinstance(peers, str):
                expressions += [peer, nft.lookup(peers_set_of(peers))]
            elif peers:
                expressions += [peer, nft.lookup(ANONYMOUS_SET, set_id=change.anonymous_ranges(peers))]
            expressions += _port_expressions(ports, family)
            selectors = [
                descriptions[name]
                for name in (peers, ports)
                if isinstance(name, str) and name in descriptions
            ]
            change.add_rule(chain, *expressions, nft.counter(), nft.accept(), comment=", ".join(selectors))


def _conditions(
    rule: AllowRule,
) -> list[tuple[str | tuple[str, ...] | None, str | PortRange | None]]:
    """Split a NetworkPolicy allow rule into (peers, ports) pairs, one for each nftables rule.

    The peers are a set name or CIDRs. The ports are a set name or a range. None matches everything.
    """
    peers: list[str | tuple[str, ...] | None] = (
        [None] if rule.any_peer else [*rule.peers, *([rule.cidrs] if rule.cidrs else [])]
    )
    ports: list[str | PortRange | None] = [*rule.ports, *rule.port_sets] or [None]
    return list(product(peers, ports))


def _port_expressions(ports: str | PortRange | None, family: AddressFamily) -> Iterator[bytes]:
    if isinstance(ports, str):
        after = nft.FIRST + family.registers
        yield family.destination(nft.FIRST)
        yield nft.load_protocol(after)
        yield nft.load_port(after + 1)
        yield nft.lookup(ports_set_of(ports))
    elif ports is not None:
        yield nft.match_protocol(ports.transport)
        if (ports.first, ports.last) != (0, LAST_PORT):
            yield nft.match_ports(ports.first, ports.last)


def _key_of(name: str, family: AddressFamily) -> list[DataType]:
    return [family.field, PROTOCOL, PORT] if name.startswith("ports-") else [family.field]


def _keys(members: frozenset[str] | frozenset[PodPort]) -> list[bytes]:
    return [
        nft.address_key(item)
        if isinstance(item, str)
        else nft.address_key(item.address) + nft.transport_key(item.transport) + nft.port_key(item.port)
        for item in members
    ]
