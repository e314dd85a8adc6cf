"""Reads the nftables rules of other programs, including iptables-nft, through netlink.

This module never changes a rule. It expands a lookup in a small set or map into one rule per element, so the
resulting rules contain only simple comparisons.
"""

import struct
from collections import defaultdict
from collections.abc import Mapping, Sequence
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
_META = {3: Field.MARK, 6: Field.IN, 7: Field.OUT, 15: Field.FAMILY, 16: Field.PROTOCOL}
_CT = {0: Field.STATE, 2: Field.STATUS}
_HEADERS = {
    "ip": {9: (Field.PROTOCOL, 1), 12: (Field.SOURCE, 4), 16: (Field.DESTINATION, 4)},
    "ip6": {6: (Field.PROTOCOL, 1), 8: (Field.SOURCE, 16), 24: (Field.DESTINATION, 16)},
}
"""The IP header fields and their sizes, by family and offset.

A prefix match loads only the start of a field.
"""
_SIZES = {
    Field.IN: 16,
    Field.OUT: 16,
    Field.PROTOCOL: 1,
    Field.PORT: 2,
    Field.FAMILY: 1,
    Field.STATE: 4,
    Field.STATUS: 4,
    Field.MARK: 4,
}
_HARMLESS = frozenset({"counter", "log", "notrack", "objref", "last", "immediate"})
_DROPPING_TARGETS = frozenset({b"REJECT", b"DROP"})
_MARKING = frozenset({b"LOG", b"MARK", b"NFLOG", b"CONNMARK"})
_UNREADABLE = 4 | 0x10 | 0x20
"""The flags of sets whose elements are ranges or change dynamically."""
_MAX_EXPANDED_ELEMENTS = 64
"""The size of the largest set that is expanded into one rule per element."""

Element = tuple[bytes, Mapping[int, bytes]]
"""The key of a set element, and the attributes of the verdict that it maps to."""


def read(netlink: NetfilterSocket) -> list[Chain]:
    """Read the chains of other programs' nftables tables of the families ip, ip6 and inet.

    This call blocks. If there are no such tables, it sends only one small netlink request.
    """
    found = [(body[0], _text(attributes(body, 4), 1)) for body in netlink.dump("tables", _TABLE, bytes(4))]
    tables = [
        (family, name)
        for family, name in found
        if family in _FAMILIES and not name.startswith(OWN_TABLE_PREFIX)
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
                return [Rule(each, verdict, target) for each in product(*conditions)]
            if name == "reject" or (name == "target" and _raw(data, 1) in _DROPPING_TARGETS):
                return [Rule(each, Verdict.DROP) for each in product(*conditions)]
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
                field = (_META if name == "meta" else _CT).get(_number(data, 2))
                registers[_register_index(data, 1)] = _Loaded(field, _SIZES[field] if field else 0)
        elif name == "payload" and 1 in data:
            registers[_register_index(data, 1)] = self._header(*(_number(data, kind) for kind in (2, 3, 4)))
        elif name == "bitwise":
            loaded = registers.get(_register_index(data, 1), _Loaded(None))
            mask = attributes(data.get(4, b"")).get(1, b"")
            plain = mask and not any(attributes(data.get(5, b"")).get(1, b""))
            registers[_register_index(data, 2)] = _Loaded(loaded.field if plain else None, loaded.size, mask)
        elif name == "cmp":
            loaded = registers.get(_register_index(data, 1), _Loaded(None))
            relation = _number(data, 2)
            value = attributes(data.get(3, b"")).get(1, b"")
            known = loaded.field if relation in {0, 1} else None
            conditions.append([Match(known, value, loaded.mask, relation == 0)])
        elif name == "lookup":
            conditions += self._expand_set_lookup(registers, data)
        elif name == "match":
            conditions += _match(data)
        elif name not in _HARMLESS and not (name == "target" and _raw(data, 1) in _MARKING):
            conditions.append([Match()])

    def _header(self, base: int, offset: int, length: int) -> _Loaded:
        if (base, offset, length) == (2, 2, 2):
            return _Loaded(Field.PORT, 2)
        for family in (self._family,) if self._family != "inet" else ("ip", "ip6"):
            field, size = _HEADERS[family].get(offset, (None, 0))
            # An inet table has both families. The length identifies the family, as most rules load a whole
            # address.
            if (
                base == 1
                and field is not None
                and length <= size
                and (length == size or family == self._family)
            ):
                return _Loaded(field, size)
        return _Loaded(None)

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
        inverted = bool(_number(data, 5) & 1) if 5 in data else False
        matches = [Match(loaded.field, key, loaded.mask, not inverted) for key, _verdict in elements]
        return [[test] for test in matches] if inverted else [matches]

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
            return [Rule((*each, Match()), Verdict.ACCEPT) for each in product(*conditions)]
        return [
            Rule((*each, Match(loaded.field, key, loaded.mask)), *_verdict(value))
            for key, value in elements
            for each in product(*conditions)
        ]

    def _elements(self, name: str, loaded: _Loaded) -> list[Element] | None:
        """Return the elements of an nftables set.

        Return None if the set is too large, or if its elements are not simple values.
        """
        set_attributes = self._sets.get(name)
        if set_attributes is None or loaded.field is None or _number(set_attributes, 5) != loaded.size:
            return None
        if (3 in set_attributes and _number(set_attributes, 3) & _UNREADABLE) or loaded.mask:
            return None
        body = self._body + text(2, name)
        found: list[Element] = []
        for reply in self._netlink.dump(f"elements of {name}", _ELEMENT, body):
            for _kind, item in attribute_list(attributes(reply, 4).get(3, b"")):
                values = attributes(item)
                key = attributes(values.get(1, b"")).get(1, b"")
                found.append((key, attributes(values.get(2, b""))))
        return found if len(found) <= _MAX_EXPANDED_ELEMENTS else None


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


def _raw(data: Mapping[int, bytes], kind: int) -> bytes:
    return data.get(kind, b"").rstrip(b"\0")


def _text(values: Mapping[int, bytes], kind: int) -> str:
    return _raw(values, kind).decode(errors="replace")
