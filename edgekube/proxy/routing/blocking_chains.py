"""
Finds nftables chains of other programs that drop pods' packets, by evaluating them for sample packets.

Only certain cases are reported: a rule with an unsupported condition may let packets pass.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from ipaddress import ip_address

from edgekube.network.foreign_rules import Chain, Field, Hook, Match, Rule, Verdict

_NEW = (8).to_bytes(4, "little")
"""A connection's first packet, in the kernel's bits of connection states."""
_DEPTH = 16
"""Jumps the kernel allows."""


@dataclass(frozen=True, slots=True)
class SamplePacket:
    """A packet that no firewall should drop: its description, hook and header fields."""

    about: str
    hook: Hook
    family: str
    """As nft(8) says it: ip or ip6."""
    fields: Mapping[Field, bytes]


@dataclass(frozen=True, slots=True)
class BlockingChain:
    """A base chain that drops sample packets."""

    family: str
    table: str
    chain: str
    stops: tuple[str, ...]
    """Descriptions of the packets."""

    def __str__(self) -> str:
        where = f"chain {self.chain} of table {self.family} {self.table}"
        return f"another program's {where} drops {', '.join(self.stops)}: let interfaces ek* pass there"


def sample_packets(pod: str, dns: str, *, lan: str = "eth0") -> list[SamplePacket]:
    """Return sample packets of the pod with address `pod` to `dns`, and to others through the interface `lan`."""
    family = "ip6" if ":" in pod else "ip"
    near = _packed(pod)
    far = _packed(_neighbour(pod))

    def packet(
        source: bytes, target: bytes, way: tuple[str, str], *, protocol: int, port: int
    ) -> dict[Field, bytes]:
        return {
            Field.SOURCE: source,
            Field.DESTINATION: target,
            Field.IN: _name(way[0]),
            Field.OUT: _name(way[1]),
            Field.PROTOCOL: bytes([protocol]),
            Field.PORT: port.to_bytes(2, "big"),
            Field.FAMILY: bytes([10 if family == "ip6" else 2]),
            Field.STATE: _NEW,
            Field.STATUS: bytes(4),
        }

    made = [
        SamplePacket(
            "what pods send", Hook.FORWARD, family, packet(near, far, (_POD, lan), protocol=6, port=_PORT)
        ),
        SamplePacket(
            "what pods are sent", Hook.FORWARD, family, packet(far, near, (lan, _POD), protocol=6, port=_PORT)
        ),
        SamplePacket(
            "what pods of this node send each other",
            Hook.FORWARD,
            family,
            packet(near, far, (_POD, _OTHER), protocol=6, port=_PORT),
        ),
    ]
    if dns:
        asked = packet(near, _packed(dns), (_POD, ""), protocol=17, port=53)
        made.append(SamplePacket("what pods ask the node's DNS", Hook.INPUT, family, asked))
    return made


_POD = "ek0af40002"
_OTHER = "ek0af40003"
_PORT = 34567
"""One that nobody has rules for."""


def find_blocking_chains(chains: Sequence[Chain], packets: Iterable[SamplePacket]) -> list[BlockingChain]:
    """Return the base chains that certainly drop some of the packets."""
    packets = tuple(packets)
    found = []
    for chain in chains:
        if chain.hook is Hook.NONE:
            continue
        near = {
            each.name: each for each in chains if (each.family, each.table) == (chain.family, chain.table)
        }
        stops = [
            probe.about
            for probe in packets
            if probe.hook is chain.hook
            and chain.family in {"inet", probe.family}
            and _stops(near, chain, probe)
        ]
        if stops:
            found.append(BlockingChain(chain.family, chain.table, chain.name, tuple(dict.fromkeys(stops))))
    return found


class _Fate(Enum):
    """Result of a chain for a packet: `PASSES` if it may be accepted."""

    PASSES = 1
    DROPPED = 2
    THROUGH = 3


def _stops(chains: Mapping[str, Chain], base: Chain, probe: SamplePacket) -> bool:
    fate = _walk(chains, base, probe, _DEPTH)
    return fate is _Fate.DROPPED or (fate is _Fate.THROUGH and base.drops)


def _walk(chains: Mapping[str, Chain], chain: Chain, probe: SamplePacket, depth: int) -> _Fate:
    for rule in chain.rules:
        holds = _holds(rule, probe.fields)
        if holds is False or rule.verdict is Verdict.NONE:
            continue
        fate = _outcome(chains, rule, probe, depth)
        if holds:
            if fate is not _Fate.THROUGH or rule.verdict is not Verdict.JUMP:
                return fate
        elif fate is _Fate.PASSES or (fate is _Fate.THROUGH and rule.verdict is not Verdict.JUMP):
            return _Fate.PASSES
    return _Fate.THROUGH


def _outcome(chains: Mapping[str, Chain], rule: Rule, probe: SamplePacket, depth: int) -> _Fate:
    if rule.verdict in {Verdict.JUMP, Verdict.GOTO}:
        target = chains.get(rule.target)
        return _walk(chains, target, probe, depth - 1) if target is not None and depth else _Fate.PASSES
    return _FATES[rule.verdict]


_FATES = {
    Verdict.ACCEPT: _Fate.PASSES,
    Verdict.DROP: _Fate.DROPPED,
    Verdict.RETURN: _Fate.THROUGH,
}


def _holds(rule: Rule, fields: Mapping[Field, bytes]) -> bool | None:
    """Tell whether a packet meets all matches; None if that is not known."""
    answers = [_meets(test, fields) for test in rule.matches]
    if False in answers:
        return False
    return None if None in answers else True


def _meets(test: Match, fields: Mapping[Field, bytes]) -> bool | None:
    if test.field is None:
        return None
    value = fields[test.field][: len(test.value)]
    if len(value) < len(test.value):
        return None
    if test.mask:
        value = bytes(one & other for one, other in zip(value, test.mask, strict=False))
    return (value == test.value) is test.equal


def _packed(address: str) -> bytes:
    return ip_address(address).packed


def _neighbour(address: str) -> str:
    return str(ip_address(address) + 1)


def _name(interface: str) -> bytes:
    return interface.encode().ljust(16, b"\0")
