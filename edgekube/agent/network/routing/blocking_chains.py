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

from edgekube.api.edge.dns import DNS_LISTEN_PORT
from edgekube.host.network.foreign_rules import CLUSTER_MARK, Chain, Field, Hook, Match, Rule, Verdict

_NEW = (8).to_bytes(4, "little")
"""The conntrack state NEW, encoded as the kernel's state bit mask."""
_DNAT = (0x20).to_bytes(4, "little")
"""The conntrack status of a connection whose destination was translated."""
_MAX_JUMP_DEPTH = 16
"""The maximum depth of jumps that the kernel allows."""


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
    family = "ip6" if ":" in pod else "ip"
    pod_address = _packed(pod)
    peer_address = _packed(_next_address(pod))

    def packet(
        source: bytes, target: bytes, interfaces: tuple[str, str], *, protocol: int, port: int
    ) -> dict[Field, bytes]:
        return {
            Field.SOURCE: source,
            Field.DESTINATION: target,
            Field.IN: _name(interfaces[0]),
            Field.OUT: _name(interfaces[1]),
            Field.PROTOCOL: bytes([protocol]),
            **_ports(port),
            Field.PACKET_TYPE: bytes([socket.PACKET_HOST]),
            Field.FAMILY: bytes([10 if family == "ip6" else 2]),
            Field.STATE: _NEW,
            Field.STATUS: bytes(4),
            Field.MARK: CLUSTER_MARK.to_bytes(4, sys.byteorder),
        }

    packets = [
        SamplePacket(
            "traffic from pods",
            Hook.FORWARD,
            family,
            packet(pod_address, peer_address, (_POD, lan), protocol=6, port=_PORT),
        ),
        SamplePacket(
            "traffic to pods",
            Hook.FORWARD,
            family,
            packet(peer_address, pod_address, (lan, _POD), protocol=6, port=_PORT),
        ),
        SamplePacket(
            "traffic between pods on this node",
            Hook.FORWARD,
            family,
            packet(pod_address, peer_address, (_POD, _OTHER), protocol=6, port=_PORT),
        ),
    ]
    if dns:
        dns_query = packet(pod_address, _packed(dns), (_POD, ""), protocol=17, port=DNS_LISTEN_PORT)
        dns_query[Field.STATUS] = _DNAT
        packets.append(SamplePacket("DNS queries from pods", Hook.INPUT, family, dns_query))
    return packets


def sample_node_packet(source: str, target: str, *, lan: str, port: int) -> SamplePacket:
    """Build the UDP packet that the node at `source` sends to `port` of this node at `target`."""
    template = sample_packets(source, "", lan=lan)[0]
    fields = {
        **template.fields,
        Field.DESTINATION: _packed(target),
        Field.IN: _name(lan),
        Field.OUT: _name(""),
        Field.PROTOCOL: bytes([17]),
        **_ports(port),
    }
    return SamplePacket(f"UDP port {port} from other nodes", Hook.INPUT, template.family, fields)


def sample_kubelet_packet(pod: str, node: str, *, port: int) -> SamplePacket:
    """Build the packet with which the pod at `pod` connects to the kubelet port of its node at `node`.

    The destination is not translated. firewalld accepts all translated connections, so a DNS query passes
    even if its input chain rejects everything else from pods.
    """
    template = sample_packets(pod, "")[0]
    fields = {
        **template.fields,
        Field.DESTINATION: _packed(node),
        Field.OUT: _name(""),
        **_ports(port),
    }
    return SamplePacket(f"TCP port {port} from pods", Hook.INPUT, template.family, fields)


_POD = "ek0af40002"
_OTHER = "ek0af40003"
_PORT = 34567
"""An arbitrary port that no firewall is likely to have a rule for."""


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


def _ports(destination: int) -> dict[Field, bytes]:
    port = destination.to_bytes(2)
    return {Field.PORT: port, Field.PORTS: _PORT.to_bytes(2) + port}


def _packed(address: str) -> bytes:
    return ip_address(address).packed


def _next_address(address: str) -> str:
    return str(ip_address(address) + 1)


def _name(interface: str) -> bytes:
    return interface.encode().ljust(16, b"\0")
