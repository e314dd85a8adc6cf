"""Reads the nftables rules of other programs, including iptables-nft, through netlink.

This module never changes a rule. It expands a lookup in a small set or map into one rule per element, so the
resulting rules contain only simple comparisons.
"""

import socket
import struct
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import product
from typing import NamedTuple

from edgekube.host.network.foreign_rules import Chain, Field, Hook, Match, Rule, Verdict, match_mark
from edgekube.host.network.netlink.messages import NetfilterSocket, attribute_list, attributes, text

OWN_TABLE_PREFIX = "edgekube"
"""The name prefix of edgekube's own tables."""
_SUBSYSTEM = 10 << 8
_TABLE, _CHAIN, _RULE, _SET, _ELEMENT = (_SUBSYSTEM | kind for kind in (1, 4, 7, 10, 13))
_FAMILIES = {1: "inet", 2: "ip", 10: "ip6"}
_HOOKS = {1: Hook.INPUT, 2: Hook.FORWARD, 3: Hook.OUTPUT}
_VERDICTS = {
    0: Verdict.DROP,
    1: Verdict.ACCEPT,
    -1: Verdict.NONE,
    -3: Verdict.JUMP,
    -4: Verdict.GOTO,
    -5: Verdict.RETURN,
}
_META = {
    3: (Field.MARK, 4),
    4: (Field.IN, 4),
    5: (Field.OUT, 4),
    6: (Field.IN, 16),
    7: (Field.OUT, 16),
    15: (Field.FAMILY, 1),
    16: (Field.PROTOCOL, 1),
    19: (Field.PACKET_TYPE, 1),
}
"""The fields and their sizes, by the values of nft_meta_keys in nf_tables.h."""
_INDEX_SIZE = 4
"""The size of an interface that is given by its index, as in `iif lo`, and not by its name."""
_CT = {0: (Field.STATE, 4), 2: (Field.STATUS, 4)}
_PORTS = {(0, 2): Field.PORTS, (0, 4): Field.PORTS, (2, 2): Field.PORT}
"""The fields of the transport header, by offset and length."""
_HEADERS = {
    "ip": {9: (Field.PROTOCOL, 1), 12: (Field.SOURCE, 4), 16: (Field.DESTINATION, 4)},
    "ip6": {6: (Field.PROTOCOL, 1), 8: (Field.SOURCE, 16), 24: (Field.DESTINATION, 16)},
}
"""The IP header fields and their sizes, by family and offset.

A prefix match loads only the start of a field.
"""
_HARMLESS = frozenset({"counter", "log", "notrack", "objref", "last", "immediate"})
_DROPPING_TARGETS = frozenset({b"REJECT", b"DROP"})
_MARKING = frozenset({b"LOG", b"MARK", b"NFLOG", b"CONNMARK"})
_EQUAL, _NOT_EQUAL, _LESS, _AT_MOST, _GREATER, _AT_LEAST = range(6)
_HAS_RANGES = 4
_IS_DYNAMIC = 0x10 | 0x20
_ENDS_RANGE = 1
_IS_DORMANT = 1
_IS_INVERTED = 1
_MAX_EXPANDED_ELEMENTS = 64
"""The size of the largest set that is expanded into one rule per element."""
_MAX_COMBINATIONS = 256

Element = tuple[Match, Mapping[int, bytes]]
"""The condition that a set element stands for, and the attributes of the verdict that it maps to."""


def read(netlink: NetfilterSocket) -> list[Chain]:
    """Read the chains of other programs' nftables tables of the families ip, ip6 and inet.

    This call blocks. If there are no such tables, it sends only one small netlink request.
    """
    found = [(body[0], attributes(body, 4)) for body in netlink.dump("tables", _TABLE, bytes(4))]
    tables = [
        (family, _text(values, 1))
        for family, values in found
        if family in _FAMILIES
        and not (_text(values, 1).startswith(OWN_TABLE_PREFIX) or _flags(values, 2) & _IS_DORMANT)
    ]
    rules = {(family, name): _Table(netlink, family, name).rules() for family, name in tables}
    if not rules:
        return []
    listed = [(body[0], attributes(body, 4)) for body in netlink.dump("chains", _CHAIN, bytes(4))]
    return [
        _chain(family, values, rules[family, _text(values, 1)])
        for family, values in listed
        if (family, _text(values, 1)) in rules
    ]


def _chain(family: int, values: Mapping[int, bytes], rules: Mapping[str, list[Rule]]) -> Chain:
    name = _text(values, 3)
    hook = attributes(values.get(4, b""))
    filters = hook and _text(values, 7) == "filter"
    return Chain(
        family=_FAMILIES[family],
        table=_text(values, 1),
        name=name,
        hook=_HOOKS.get(_number(hook, 1), Hook.NONE) if filters else Hook.NONE,
        drops=_number(values, 5) == 0,
        rules=tuple(rules.get(name, ())),
    )


class _Loaded(NamedTuple):
    """The packet field that an nftables rule has loaded into a register.

    `field` is None if this module does not support that packet field.
    """

    field: Field | None
    size: int = 0
    mask: bytes = b""

    def match(self, value: bytes, *, last: bytes = b"", equal: bool = True) -> Match:
        """Return the condition that the field has this value, or one from `value` to `last`."""
        if self.field not in {Field.IN, Field.OUT} or self.size != _INDEX_SIZE:
            return Match(self.field, value, self.mask, equal, last)
        if last or self.mask:
            return Match()
        try:
            name = socket.if_indextoname(int.from_bytes(value, sys.byteorder))
        except OSError:
            name = "/"  # The interface was deleted, and no other can have this name.
        return Match(self.field, name.encode().ljust(16, b"\0"), equal=equal)

    def compare(self, relation: int, value: bytes) -> Match:
        """Return the condition for one of the nft_cmp_ops in nf_tables.h."""
        if relation in {_LESS, _AT_LEAST}:
            return self.match(value, last=b"\xff" * len(value), equal=relation == _AT_LEAST)
        if relation in {_AT_MOST, _GREATER}:
            return self.match(bytes(len(value)), last=value, equal=relation == _AT_MOST)
        return self.match(value, equal=relation == _EQUAL)


class _Table:
    """Reads and decodes one nftables table of another program."""

    def __init__(self, netlink: NetfilterSocket, family: int, name: str) -> None:
        self._netlink = netlink
        self._family = _FAMILIES[family]
        self._body = bytes([family, 0, 0, 0]) + text(1, name)
        self._sets: dict[str, Mapping[int, bytes]] = {}

    def rules(self) -> dict[str, list[Rule]]:
        """Return the rules of another program's nftables table, by chain name."""
        for body in self._netlink.dump("sets", _SET, self._body):
            values = attributes(body, 4)
            self._sets[_text(values, 2)] = values
        rules: dict[str, list[Rule]] = defaultdict(list)
        for body in list(self._netlink.dump("rules", _RULE, self._body)):
            values = attributes(body, 4)
            handle = _number(values, 3)
            comment = _comment(values)
            for rule in self._rule(values.get(4, b"")):
                rules[_text(values, 2)].append(rule._replace(handle=handle, comment=comment))
        return rules

    def _rule(self, expressions: bytes) -> list[Rule]:
        registers: dict[int, _Loaded] = {}
        conditions: list[list[Match]] = []
        """The alternatives for each condition. A condition holds if any of its alternatives matches."""
        for _kind, item in attribute_list(expressions):
            values = attributes(item)
            name = _text(values, 1)
            data = attributes(values.get(2, b""))
            if name == "immediate" and _register_index(data, 1) < 0:
                verdict, target = _verdict(attributes(data.get(2, b"")))
                return [Rule(each, verdict, target) for each in _combinations(conditions)]
            if name == "reject" or (name == "target" and _raw(data, 1) in _DROPPING_TARGETS):
                return [Rule(each, Verdict.DROP) for each in _combinations(conditions)]
            if name == "lookup" and 3 in data and _register_index(data, 3) < 0:
                return self._expand_verdict_map(conditions, registers, data)
            self._condition(name, data, registers, conditions)
        return []

    def _condition(
        self,
        name: str,
        data: Mapping[int, bytes],
        registers: dict[int, _Loaded],
        conditions: list[list[Match]],
    ) -> None:
        if name in {"meta", "ct"}:
            if 1 in data:
                field, size = (_META if name == "meta" else _CT).get(_number(data, 2), (None, 0))
                registers[_register_index(data, 1)] = _Loaded(field, size)
        elif name == "payload" and 1 in data:
            registers[_register_index(data, 1)] = _header(data, self._family_after(conditions))
        elif name == "bitwise":
            loaded = registers.get(_register_index(data, 1), _Loaded(None))
            mask = _value(data, 4)
            plain = mask and not any(_value(data, 5))
            registers[_register_index(data, 2)] = _Loaded(loaded.field if plain else None, loaded.size, mask)
        elif name == "cmp":
            loaded = registers.get(_register_index(data, 1), _Loaded(None))
            conditions.append([loaded.compare(_number(data, 2), _value(data, 3))])
        elif name == "range":
            loaded = registers.get(_register_index(data, 1), _Loaded(None))
            is_inside = _number(data, 2) == _EQUAL
            conditions.append([loaded.match(_value(data, 3), last=_value(data, 4), equal=is_inside)])
        elif name == "lookup":
            conditions += self._expand_set_lookup(registers, data)
        elif name in {"match", "limit"}:
            conditions += _match(data) if name == "match" else _limit(data)
        elif name not in _HARMLESS and not (name == "target" and _raw(data, 1) in _MARKING):
            conditions.append([Match()])
            registers.clear()  # The expression may have written to any of them.

    def _family_after(self, conditions: Sequence[Sequence[Match]]) -> str:
        """Return the family of the packets that meet these conditions. An inet table has both."""
        for match, *alternatives in filter(None, conditions):
            if match.field is Field.FAMILY and match.equal and not alternatives:
                return _FAMILIES.get(match.value[0], self._family)
        return self._family

    def _expand_set_lookup(
        self, registers: Mapping[int, _Loaded], data: Mapping[int, bytes]
    ) -> list[list[Match]]:
        """Convert an nftables set lookup into comparisons with the individual set elements.

        The lookup may be inverted (`!= @set`).
        """
        loaded = registers.get(_register_index(data, 2), _Loaded(None))
        elements = self._elements(_text(data, 1), loaded) if 3 not in data else None
        if elements is None:
            return [[Match()]]
        if _flags(data, 5) & _IS_INVERTED:
            return [[match._replace(equal=False)] for match, _verdict in elements]
        return [[match for match, _verdict in elements]]

    def _expand_verdict_map(
        self,
        conditions: Sequence[Sequence[Match]],
        registers: Mapping[int, _Loaded],
        data: Mapping[int, bytes],
    ) -> list[Rule]:
        """Expand an nftables rule that uses a verdict map into one rule for each map element."""
        loaded = registers.get(_register_index(data, 2), _Loaded(None))
        elements = self._elements(_text(data, 1), loaded)
        if elements is None:
            # The verdict is unknown, so the packet may be accepted.
            return [Rule((*each, Match()), Verdict.ACCEPT) for each in _combinations(conditions)]
        return [
            Rule((*each, match), *_verdict(value))
            for match, value in elements
            for each in _combinations(conditions)
        ]

    def _elements(self, name: str, loaded: _Loaded) -> list[Element] | None:
        """Return the elements of an nftables set.

        Return None if the set is too large, or if its elements are not simple values or ranges.
        """
        set_attributes = self._sets.get(name)
        if set_attributes is None or loaded.field is None or _number(set_attributes, 5) != loaded.size:
            return None
        flags = _flags(set_attributes, 3)
        if flags & _IS_DYNAMIC or loaded.mask:
            return None
        replies = self._netlink.dump(f"elements of {name}", _ELEMENT, self._body + text(2, name))
        items = [
            attributes(item)
            for reply in replies
            for _kind, item in attribute_list(attributes(reply, 4).get(3, b""))
        ]
        if len(items) > _MAX_EXPANDED_ELEMENTS or not all(1 in item for item in items):
            return None
        starts = [item for item in items if not _flags(item, 3) & _ENDS_RANGE]
        ends = [_value(item, 1) for item in items if item not in starts]
        return [
            (
                loaded.match(key, last=_last_of_range(key, ends) if flags & _HAS_RANGES else b""),
                attributes(item.get(2, b"")),
            )
            for item in starts
            if (key := _value(item, 1))
        ]


def _combinations(conditions: Sequence[Sequence[Match]]) -> Iterator[tuple[Match, ...]]:
    """Yield each way to meet all conditions. Those that would cause too many count as unknown."""
    count = 1
    limited = []
    for alternatives in conditions:
        limited.append(alternatives if count * len(alternatives) <= _MAX_COMBINATIONS else [Match()])
        count *= len(limited[-1])
    return product(*limited)


def _header(payload: Mapping[int, bytes], family: str) -> _Loaded:
    """Return the field that a payload expression loads from a packet of this family."""
    base, offset, length = (_number(payload, kind) for kind in (2, 3, 4))
    if base == 2:
        return _Loaded(_PORTS.get((offset, length)), length)
    field, size = _HEADERS.get(family, {}).get(offset, (None, 0))
    return _Loaded(field, size) if base == 1 and length <= size else _Loaded(None)


def _last_of_range(first: bytes, ends: Sequence[bytes]) -> bytes:
    """Return the last value of a set's range. The kernel stores the value after it, if there is one."""
    end = min((int.from_bytes(each) for each in ends if each > first), default=256 ** len(first))
    return (end - 1).to_bytes(len(first))


def _comment(rule: Mapping[int, bytes]) -> str:
    """Return a rule's comment. nft(8) stores it as user data, and iptables as a match extension."""
    user_data = rule.get(7, b"")
    found = user_data[2:] if user_data.startswith(b"\0") else b""
    for _kind, item in attribute_list(rule.get(4, b"")):
        values = attributes(item)
        if _text(values, 1) == "match" and _raw(data := attributes(values.get(2, b"")), 1) == b"comment":
            found = data.get(3, b"")
    return found.partition(b"\0")[0].decode(errors="replace")


def _verdict(data: Mapping[int, bytes]) -> tuple[Verdict, str]:
    values = attributes(data.get(2, b""))
    (code,) = struct.unpack(">i", values.get(1, b"\0\0\0\1"))
    # An unknown verdict, such as a decision in user space, is not reported as a drop.
    return _VERDICTS.get(code, Verdict.ACCEPT), _text(values, 2)


def _limit(data: Mapping[int, bytes]) -> list[list[Match]]:
    """Convert a rate limit. Ordinary traffic stays below it, and never meets `limit rate over`."""
    return [[]] if _flags(data, 5) & _IS_INVERTED else []


def _match(data: Mapping[int, bytes]) -> list[list[Match]]:
    """Convert an iptables match extension into a list of packet match conditions.

    The supported conditions are the conntrack state (xt_conntrack.h, revision 3) and the mark (xt_mark.h).
    """
    name = _raw(data, 1)
    info = data.get(3, b"")
    if name == b"comment":
        return []
    if name == b"mark" and len(info) >= _MARK_INFO.size:
        mark, mask, is_inverted = _MARK_INFO.unpack_from(info)
        return [[match_mark(mark, mask)._replace(equal=not is_inverted)]]
    if name == b"conntrack" and len(info) >= _CT_END:
        flags, inverted, states = struct.unpack_from("=HHH", info, _CT_FLAGS)
        if flags == _CT_STATE_ONLY:
            return [[Match(Field.STATE, bytes(4), struct.pack("=I", states), equal=bool(inverted & 1))]]
    return [[Match()]]


_MARK_INFO = struct.Struct("=II?")
_CT_FLAGS = 146
_CT_END = 152
_CT_STATE_ONLY = 1


def _register_index(data: Mapping[int, bytes], kind: int) -> int:
    """Return the index of the first 4-byte word of the nftables register that an attribute names.

    The index is negative for the verdict register.
    """
    number = _number(data, kind)
    return number - 8 if number >= 8 else 4 * (number - 1)


def _number(data: Mapping[int, bytes], kind: int) -> int:
    """Return a numeric netlink attribute, or -1 if it is missing."""
    return int.from_bytes(data[kind], "big") if kind in data else -1


def _flags(data: Mapping[int, bytes], kind: int) -> int:
    return max(0, _number(data, kind))


def _value(data: Mapping[int, bytes], kind: int) -> bytes:
    """Return the bytes of an attribute that holds nftables data."""
    return attributes(data.get(kind, b"")).get(1, b"")


def _raw(data: Mapping[int, bytes], kind: int) -> bytes:
    return data.get(kind, b"").rstrip(b"\0")


def _text(values: Mapping[int, bytes], kind: int) -> str:
    return _raw(values, kind).decode(errors="replace")
