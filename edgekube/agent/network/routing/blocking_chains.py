"""Find nftables chains that belong to other programs and drop pod traffic.

Each chain is evaluated against sample packets. If a rule has a condition that this module cannot evaluate,
the rule might accept the packet, so the drop is not certain.
"""

import socket
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from ipaddress import ip_address
from typing import NamedTuple

from edgekube.api.edge.dns import DNS_LISTEN_PORT
from edgekube.host.network.foreign_rules import CLUSTER_MARK, Chain, Field, Hook, Match, Rule, Verdict

_NEW = (8).to_bytes(4, "little")
"""The conntrack state NEW, encoded as the kernel's state bit mask."""
_DNAT = (0x20).to_bytes(4, "little")
"""The conntrack status of a connection whose destination was translated."""
_MAX_JUMP_DEPTH = 16
"""The maximum depth of jumps that the kernel allows."""
_POD = "ek0af40002"
_OTHER = "ek0af40003"
_PORT = 34567
"""An arbitrary port that no firewall is likely to have a rule for."""


@dataclass(frozen=True, slots=True)
class SamplePacket:
    """A packet that no firewall should drop, with its description, netfilter hook and header fields."""

    description: str
    hook: Hook
    family: str
    """The address family as nft(8) names it, either `ip` or `ip6`."""
    fields: Mapping[Field, bytes]


@dataclass(frozen=True, slots=True)
class BlockingChain:
    """An nftables base chain that would drop pod traffic, as determined with sample packets."""

    chain: Chain
    dropped: tuple[str, ...]
    """The descriptions of the sample packets that the chain drops."""

    def __str__(self) -> str:
        table = f"{self.chain.family} {self.chain.table}" + (
            " (legacy iptables)" if self.chain.legacy else ""
        )
        return f"chain {self.chain.name} of table {table} drops {', '.join(self.dropped)}"


def sample_packets(pod: str, dns: str, *, lan: str = "eth0") -> list[SamplePacket]:
    """Build sample packets for the kinds of traffic that a pod needs.

    Args:
        pod: The IP address of a pod on this node.
        dns: The IP address of the node's DNS server, or "" to omit the DNS query.
        lan: The name of the interface that leads to other machines.
    """
    own = _End(pod, _POD)
    peer = str(ip_address(pod) + 1)
    gateway = str(ip_address(pod) - 1)
    packets = [
        _sample("traffic from pods", (own, _End(peer, lan))),
        _sample("traffic to pods", (_End(peer, lan), own)),
        _sample("traffic between pods on this node", (own, _End(peer, _OTHER))),
        _sample("traffic from this node to its pods", (_End(gateway), own)),
    ]
    if dns:
        ends = (own, _End(dns))
        packets.append(_sample("DNS queries from pods", ends, udp_port=DNS_LISTEN_PORT, is_translated=True))
    return packets


def sample_lan_packets(
    pod: str, node: str, *, lan: str, peer: str, ingress_ports: Iterable[int]
) -> list[SamplePacket]:
    """Build sample packets for the traffic that reaches a pod or the ingress from outside the pod network.

    Args:
        pod: The IP address of a pod on this node.
        node: The IP address of this node, which also stands for the clients on its LAN.
        lan: The name of the interface that has this address.
        peer: The IP address of another node, or "" if there is none.
        ingress_ports: The TCP ports on which the built-in ingress listens here.
    """
    own = _End(pod, _POD)
    client = _End(node, lan)
    packets = [
        _sample("traffic to NodePorts", (client, own), is_translated=True),
        *(
            _sample(f"TCP port {port} of the ingress", (client, _End(node)), tcp_port=port)
            for port in sorted(ingress_ports)
        ),
    ]
    if peer:
        packets.append(_sample("traffic from other nodes to pods", (_End(peer, lan), own)))
        packets.append(_sample("traffic to the pods of other nodes", (_End(node), _End(pod, lan))))
    return packets


def sample_node_packets(peer: str, node: str, *, lan: str, port: int) -> list[SamplePacket]:
    """Build the UDP packets that this node and the node at `peer` send to `port` of each other."""
    return [
        _sample(f"UDP port {port} from other nodes", (_End(peer, lan), _End(node)), udp_port=port),
        _sample(f"UDP port {port} to other nodes", (_End(node), _End(peer, lan)), udp_port=port),
    ]


def sample_kubelet_packet(pod: str, node: str, *, port: int) -> SamplePacket:
    """Build the packet with which the pod at `pod` connects to the kubelet port of its node at `node`.

    The destination is not translated. firewalld accepts all translated connections, so a DNS query passes
    even if its input chain rejects everything else from pods.
    """
    return _sample(f"TCP port {port} from pods", (_End(pod, _POD), _End(node)), tcp_port=port)


class _End(NamedTuple):
    """The source or the destination of a packet. The interface is None for a program on this node."""

    address: str
    interface: str | None = None


def _sample(
    description: str,
    ends: tuple[_End, _End],
    *,
    tcp_port: int = _PORT,
    udp_port: int = 0,
    is_translated: bool = False,
) -> SamplePacket:
    """Build the first packet of a connection. It uses TCP unless `udp_port` is given."""
    source, destination = ends
    hook = Hook.INPUT if destination.interface is None else Hook.FORWARD
    is_ipv6 = ":" in source.address
    port = (udp_port or tcp_port).to_bytes(2)
    fields = {
        Field.SOURCE: ip_address(source.address).packed,
        Field.DESTINATION: ip_address(destination.address).packed,
        Field.IN: _name(source.interface),
        Field.OUT: _name(destination.interface),
        Field.PROTOCOL: bytes([socket.IPPROTO_UDP if udp_port else socket.IPPROTO_TCP]),
        Field.PORT: port,
        Field.PORTS: _PORT.to_bytes(2) + port,
        Field.PACKET_TYPE: bytes([socket.PACKET_HOST]),
        Field.FAMILY: bytes([socket.AF_INET6 if is_ipv6 else socket.AF_INET]),
        Field.STATE: _NEW,
        Field.STATUS: _DNAT if is_translated else bytes(4),
        Field.MARK: CLUSTER_MARK.to_bytes(4, sys.byteorder),
    }
    return SamplePacket(
        description, Hook.OUTPUT if source.interface is None else hook, "ip6" if is_ipv6 else "ip", fields
    )


def find_blocking_chains(chains: Sequence[Chain], packets: Iterable[SamplePacket]) -> list[BlockingChain]:
    """Return the nftables base chains that certainly drop at least one of the packets."""
    packets = tuple(packets)
    found = []
    for chain in chains:
        if chain.hook is Hook.NONE:
            continue
        table_chains = {each.name: each for each in chains if each.shares_table(chain)}
        dropped = [
            sample.description
            for sample in packets
            if sample.hook is chain.hook
            and chain.family in {"inet", sample.family}
            and _drops(table_chains, chain, sample)
        ]
        if dropped:
            found.append(BlockingChain(chain, tuple(dict.fromkeys(dropped))))
    return found


def find_suspect_chains(chains: Sequence[Chain], packets: Iterable[SamplePacket]) -> list[BlockingChain]:
    """Return the base chains that drop a packet unless a rule with an unknown condition accepts it.

    iptables' built-in chains are left out, because edgekube's own rule replaces their default action.
    """
    known = [
        replace(chain, rules=tuple(rule for rule in chain.rules if all(test.field for test in rule.matches)))
        for chain in chains
        if not chain.is_built_in
    ]
    return find_blocking_chains(known, packets)


class _ChainResult(Enum):
    """The result of evaluating an nftables chain for a packet.

    `MAY_ACCEPT` means that the chain accepts the packet, or that the outcome cannot be determined.
    """

    MAY_ACCEPT = 1
    DROPPED = 2
    FALLS_THROUGH = 3


def _drops(chains: Mapping[str, Chain], base: Chain, sample: SamplePacket) -> bool:
    result = _walk(chains, base, sample, _MAX_JUMP_DEPTH)
    return result is _ChainResult.DROPPED or (result is _ChainResult.FALLS_THROUGH and base.drops)


def _walk(chains: Mapping[str, Chain], chain: Chain, sample: SamplePacket, depth: int) -> _ChainResult:
    for rule in chain.rules:
        matches = _rule_matches(rule, sample.fields)
        if matches is False or rule.verdict is Verdict.NONE:
            continue
        result = _outcome(chains, rule, sample, depth)
        if matches:
            if result is not _ChainResult.FALLS_THROUGH or rule.verdict is not Verdict.JUMP:
                return result
        elif result is _ChainResult.MAY_ACCEPT or (
            result is _ChainResult.FALLS_THROUGH and rule.verdict is not Verdict.JUMP
        ):
            return _ChainResult.MAY_ACCEPT
    return _ChainResult.FALLS_THROUGH


def _outcome(chains: Mapping[str, Chain], rule: Rule, sample: SamplePacket, depth: int) -> _ChainResult:
    if rule.verdict in {Verdict.JUMP, Verdict.GOTO}:
        target = chains.get(rule.target)
        return (
            _walk(chains, target, sample, depth - 1)
            if target is not None and depth
            else _ChainResult.MAY_ACCEPT
        )
    return _VERDICT_RESULTS[rule.verdict]


_VERDICT_RESULTS = {
    Verdict.ACCEPT: _ChainResult.MAY_ACCEPT,
    Verdict.DROP: _ChainResult.DROPPED,
    Verdict.RETURN: _ChainResult.FALLS_THROUGH,
}


def _rule_matches(rule: Rule, fields: Mapping[Field, bytes]) -> bool | None:
    """Return whether a packet matches all conditions of an nftables rule, or None if unknown."""
    results = [_field_matches(test, fields) for test in rule.matches]
    if False in results:
        return False
    return None if None in results else True


def _field_matches(test: Match, fields: Mapping[Field, bytes]) -> bool | None:
    if test.field is None:
        return None
    value = fields[test.field][: len(test.value)]
    if len(value) < len(test.value):
        return None
    if test.mask:
        value = bytes(one & other for one, other in zip(value, test.mask, strict=False))
    return (test.value <= value <= (test.last or test.value)) is test.equal


def _name(interface: str | None) -> bytes:
    return (interface or "").encode().ljust(16, b"\0")
