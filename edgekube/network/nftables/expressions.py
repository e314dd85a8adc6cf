"""
nftables expressions: the words of a rule, packed by pyroute2's classes and cached.

Registers are the 4-byte ones, 8 to 23; VERDICT is register 0. Only what `nft` can say is here, so
that `nft list ruleset` shows every rule. pyroute2 takes 0.3 ms an expression: those that name a chain, a
set or an address, of which thousands of Services have one each, are packed by hand.
"""

import socket
import struct
from functools import lru_cache
from ipaddress import ip_network

from pyroute2.netlink.nfnetlink.nftsocket import Cmp, Meta, nft_contains_expr

from edgekube.lib.net.hosts import socket_family
from edgekube.network.base import Transport
from edgekube.network.netlink.messages import attribute, nest, text

VERDICT = 0
FIRST = 8
"""The first register; a concatenation of three takes 8, 9 and 10."""

_DROP = 0
_ACCEPT = 1
_JUMP = -3
_GOTO = -4
_NUMBER_HEADER = struct.Struct("=HH")

cached = lru_cache(512)
"""For words that thousands of rules have in common: packing them anew takes half the time of a full batch."""

Value = int | str | bytes | tuple[str, ...]
"""A number, a constant's name, data to compare or mask with, or the names of flags."""


@cached
def expression(name: str, **values: Value) -> bytes:
    """Pack one expression as a list element; `meta` with `dreg=8` has the attribute NFTA_META_DREG."""
    attributes = getattr(nft_contains_expr.nft_expr, f"nft_{name}")
    prefix = attributes.nla_map[0][0].removesuffix("UNSPEC")
    kinds = {kind: getattr(attributes, str(form), None) for kind, form in attributes.nla_map}
    packed = [(f"{prefix}{key.upper()}", value) for key, value in values.items()]
    made = nft_contains_expr.nft_expr()
    made["attrs"] = [
        ("NFTA_EXPR_NAME", name),
        ("NFTA_EXPR_DATA", {"attrs": [(kind, _form(kinds[kind], value)) for kind, value in packed]}),
    ]
    made.encode()
    return nest(1, bytes(made.data[4:]))


def _form(kind: type | None, value: Value) -> object:
    """Return a value as pyroute2's class for an attribute takes it."""
    if isinstance(value, bytes):
        return {"attrs": [("NFTA_DATA_VALUE", value)]}
    constants = getattr(kind, "ops", None)
    if isinstance(value, str) and isinstance(constants, dict):
        return next(number for number, name in constants.items() if name == value)
    return value


@cached
def number(kind: int, value: int) -> bytes:
    """Pack an unsigned 32-bit attribute (big-endian, as nftables wants)."""
    return _NUMBER_HEADER.pack(8, kind) + value.to_bytes(4, "big")


def data(value: bytes) -> bytes:
    """Pack a value (NFTA_DATA_VALUE)."""
    return attribute(1, value)


def goto_chain(chain: str) -> bytes:
    """Pack a map element's value: go to `chain`."""
    return nest(2, _GOTO_CODE, text(2, chain))


_GOTO_CODE = attribute(1, struct.pack(">i", _GOTO))


def drop() -> bytes:
    """Say `drop`."""
    return _decide(_DROP)


def accept() -> bytes:
    """Say `accept`: this base chain has no objection."""
    return _decide(_ACCEPT)


def _decide(code: int, chain: str = "") -> bytes:
    verdict = nest(2, attribute(1, struct.pack(">i", code)), *([text(2, chain)] if chain else []))
    return _immediate(VERDICT, verdict)


def _immediate(register: int, value: bytes) -> bytes:
    return nest(1, _IMMEDIATE, nest(2, number(1, register), nest(2, value)))


_IMMEDIATE = text(1, "immediate")


def jump(chain: str) -> bytes:
    """Say `jump chain`."""
    return _decide(_JUMP, chain)


def goto(chain: str) -> bytes:
    """Say `goto chain`."""
    return _decide(_GOTO, chain)


def _header(offset: int, length: int, register: int) -> bytes:
    """Load bytes of a packet's IP header."""
    return expression("payload", dreg=register, base="NFT_PAYLOAD_NETWORK_HEADER", offset=offset, len=length)


def load_source(register: int = FIRST) -> bytes:
    """Load `ip saddr`."""
    return _header(12, 4, register)


def load_destination(register: int = FIRST) -> bytes:
    """Load `ip daddr`."""
    return _header(16, 4, register)


def load_source6(register: int = FIRST) -> bytes:
    """Load `ip6 saddr`, into four registers."""
    return _header(8, 16, register)


def mask_network6(register: int = FIRST) -> bytes:
    """Say `& ffff:ffff:ffff:ffff::`: all addresses that one machine can give itself are one."""
    return _mask(register, b"\xff" * 8 + bytes(8), bytes(16))


def load_destination6(register: int = FIRST) -> bytes:
    """Load `ip6 daddr`, into four registers."""
    return _header(24, 16, register)


def load_protocol(register: int) -> bytes:
    """Load `meta l4proto`."""
    return expression("meta", dreg=register, key=Meta.NFT_META_L4PROTO)


@cached
def match_protocol(transport: Transport) -> bytes:
    """Go on only with packets of that protocol: `meta l4proto tcp`."""
    return load_protocol(FIRST) + cmp(bytes([transport.value]))


def load_port(register: int) -> bytes:
    """Load `th dport`."""
    return expression("payload", dreg=register, base="NFT_PAYLOAD_TRANSPORT_HEADER", offset=2, len=2)


def match_vxlan(port: int, vni: int) -> bytes:
    """Say `udp dport port @th,96,24 vni`: a VXLAN packet of that network (RFC 7348, 5)."""
    number = expression("payload", dreg=FIRST, base="NFT_PAYLOAD_TRANSPORT_HEADER", offset=12, len=3)
    return match_protocol(Transport.UDP) + match_ports(port, port) + number + cmp(vni.to_bytes(3, "big"))


def match_ports(first: int, last: int) -> bytes:
    """Say `th dport first-last`, both included."""
    low = struct.pack(">H", first)
    high = struct.pack(">H", last)
    if first == last:
        return load_port(FIRST) + cmp(low)
    at_least = expression("cmp", sreg=FIRST, op=Cmp.NFT_CMP_GTE, data=low)
    return load_port(FIRST) + at_least + expression("cmp", sreg=FIRST, op=Cmp.NFT_CMP_LTE, data=high)


def established() -> bytes:
    """Say `ct state established,related`."""
    states = _mask(FIRST, struct.pack("=I", _ESTABLISHED | _RELATED), bytes(4))
    return expression("ct", dreg=FIRST, key="NFT_CT_STATE") + states + cmp(bytes(4), equal=False)


_ESTABLISHED = 2
_RELATED = 4
_NEW = 8


def new_connection() -> bytes:
    """Say `ct state new`."""
    state = _mask(FIRST, struct.pack("=I", _NEW), bytes(4))
    return expression("ct", dreg=FIRST, key="NFT_CT_STATE") + state + cmp(bytes(4), equal=False)


def load_original_destination(family: int) -> bytes:
    """Load `ct original ip daddr` (or `ip6 daddr`): where the client sent to, before NAT."""
    key = "NFT_CT_DST_IP6" if family == socket.AF_INET6 else "NFT_CT_DST_IP"
    return expression("ct", dreg=FIRST, key=key, direction=0)


def _mask(register: int, mask: bytes, xor: bytes) -> bytes:
    return expression("bitwise", sreg=register, dreg=register, len=len(mask), mask=mask, xor=xor)


def cmp(value: bytes, *, equal: bool = True, register: int = FIRST) -> bytes:
    """Go on only if the register (un)equals `value`."""
    relation = Cmp.NFT_CMP_EQ if equal else Cmp.NFT_CMP_NEQ
    return expression("cmp", sreg=register, op=relation, data=value)


def match_cidr(cidr: str, *, equal: bool = True, register: int = FIRST) -> bytes:
    """Go on only if the address in the register is (not) in `cidr`, of either family."""
    network = ip_network(cidr)
    mask = network.netmask.packed
    same = cmp(network.network_address.packed, equal=equal, register=register)
    whole = network.prefixlen == network.max_prefixlen
    return same if whole else _mask(register, mask, bytes(len(mask))) + same


def match_local_destination(*, equal: bool = True) -> bytes:
    """Say `fib daddr type local` (or `!= local`)."""
    return _is_local(_BY_DESTINATION, equal=equal)


def match_local_source() -> bytes:
    """Say `fib saddr type local`."""
    return _is_local(_BY_SOURCE, equal=True)


def _is_local(which: int, *, equal: bool) -> bytes:
    return _fib(which, _ADDRESS_TYPE) + cmp(struct.pack("=I", _LOCAL), equal=equal)


_INTERFACE = 1
_INTERFACE_NAME = 2
_ADDRESS_TYPE = 3
"""NFT_FIB_RESULT_OIF, …_OIFNAME, …_ADDRTYPE."""
_BY_SOURCE = 1
_BY_DESTINATION = 2
_BY_INPUT_INTERFACE = 8
_PRESENT = 0x20
"""NFTA_FIB_F_SADDR, …_DADDR, …_IIF; and only whether there is one."""
_LOCAL = 2
"""RTN_LOCAL (rtnetlink(7))."""


@cached
def _fib(flags: int, result: int) -> bytes:
    """Load what a route lookup gives. By hand: pyroute2 takes the result for a set of flags."""
    return nest(1, text(1, "fib"), nest(2, number(1, FIRST), number(2, result), number(3, flags)))


def match_forged_source() -> bytes:
    """Say `fib saddr . iif oif missing`: no route to the packet's source leaves by the interface it came in by."""
    return _fib(_BY_SOURCE | _BY_INPUT_INTERFACE | _PRESENT, _INTERFACE) + cmp(bytes(4))


def match_route_back(interface: str, *, equal: bool = True) -> bytes:
    """Say `fib saddr oifname interface` (or `!= interface`): the route to the packet's source leaves by it."""
    return _fib(_BY_SOURCE, _INTERFACE_NAME) + cmp(_interface_name(interface), equal=equal)


def match_listening_socket() -> bytes:
    """Say `socket transparent 0`: a program of this machine listens where the packet goes to; not at the output hook."""
    return expression("socket", key="NFT_SOCKET_TRANSPARENT", dreg=FIRST) + cmp(b"\0")


def match_input_interface(interface: str, *, equal: bool = True) -> bytes:
    """Say `iifname interface` (or `!= interface`); with a `*` at its end all whose names begin so."""
    loaded = expression("meta", dreg=FIRST, key=Meta.NFT_META_IIFNAME)
    return loaded + cmp(_interface_name(interface), equal=equal)


def match_output_interface(interface: str) -> bytes:
    """Say `oifname interface`, with a `*` likewise."""
    return expression("meta", dreg=FIRST, key=Meta.NFT_META_OIFNAME) + cmp(_interface_name(interface))


def _interface_name(name: str) -> bytes:
    return name[:-1].encode() if name.endswith("*") else name.encode().ljust(16, b"\0")


def set_mark(bit: int) -> bytes:
    """Say `meta mark set meta mark or bit`."""
    keep = struct.pack("=I", 0xFFFFFFFF ^ bit)
    add = struct.pack("=I", bit)
    return _load_mark() + _mask(FIRST, keep, add) + expression("meta", key=Meta.NFT_META_MARK, sreg=FIRST)


def match_mark(bit: int) -> bytes:
    """Say `meta mark and bit != 0`."""
    return _load_mark() + _mask(FIRST, struct.pack("=I", bit), bytes(4)) + cmp(bytes(4), equal=False)


def _load_mark() -> bytes:
    return expression("meta", dreg=FIRST, key=Meta.NFT_META_MARK)


def lookup(name: str, *, into: int | None = None, set_id: int = 0, inverted: bool = False) -> bytes:
    """
    Say `@name` (`!= @name` when inverted); the key starts at FIRST.

    With `into`, the register of the answer, it is `vmap`/`map @name`.
    """
    where = _lookup_rest(into, inverted=inverted)
    if set_id:
        where += number(4, set_id)
    return nest(1, _LOOKUP, nest(2, text(1, name), where))


_LOOKUP = text(1, "lookup")


@cached
def _lookup_rest(into: int | None, *, inverted: bool) -> bytes:
    answer = number(3, into) if into is not None else b""
    return number(2, FIRST) + answer + (number(5, 1) if inverted else b"")


def numgen(modulus: int, *, chance: bool, start: int = 0) -> bytes:
    """Load `numgen inc mod modulus offset start`, or `numgen random`."""
    return numgen_without_offset(modulus, chance=chance) + start.to_bytes(4, "big")


@cached
def numgen_without_offset(modulus: int, *, chance: bool) -> bytes:
    """Pack `numgen` without the start it ends with."""
    kind = "NFT_NG_RANDOM" if chance else "NFT_NG_INCREMENTAL"
    return expression("numgen", dreg=FIRST, modulus=modulus, type=kind, offset=0)[:-4]


def immediate(value: bytes, register: int) -> bytes:
    """Load a constant."""
    return _immediate(register, data(value))


def dnat(family: int, *, port: int) -> bytes:
    """Say `dnat to` the address in FIRST and the port in the register `port`."""
    return expression("nat", type="NFT_NAT_DNAT", family=family, reg_addr_min=FIRST, reg_proto_min=port)


def snat(family: int, address: str) -> bytes:
    """Say `snat to address`."""
    translate = expression("nat", type="NFT_NAT_SNAT", family=family, reg_addr_min=FIRST)
    return immediate(address_key(address), FIRST) + translate


def masquerade() -> bytes:
    """Say `masquerade fully-random`."""
    return expression("masq", flags=("NF_NAT_RANGE_PROTO_RANDOM_FULLY",))


def reject(code: int) -> bytes:
    """Say `reject with icmp …` (in an `ip6` table icmpv6), a code of type unreachable; ICMPX would drop silently."""
    return expression("reject", type="NFT_REJECT_ICMP_UNREACH", icmp_code=code)


def reject_with_tcp_reset() -> bytes:
    """Say `reject with tcp reset`, of TCP packets only."""
    return expression("reject", type="NFT_REJECT_TCP_RST")


def update_set(name: str) -> bytes:
    """Say `update @name { … }`: note the key in FIRST, or begin its timeout afresh."""
    return nest(1, _DYNSET, nest(2, text(1, name), number(3, 1), number(4, FIRST)))


def limit_connections_in_set(name: str, limit: int) -> bytes:
    """Say `add @name { … ct count over limit }`: go on only if the key in FIRST has more connections."""
    counted = nest(7, text(1, "connlimit"), nest(2, number(1, limit), number(2, 1)))
    return nest(1, _DYNSET, nest(2, text(1, name), number(3, 0), number(4, FIRST), counted))


_DYNSET = text(1, "dynset")


def counter() -> bytes:
    """Say `counter`."""
    return expression("counter", bytes=0, packets=0)


def address_key(address: str) -> bytes:
    """Pack an address of either family as a key."""
    return socket.inet_pton(socket_family(address), address)


def port_key(value: int) -> bytes:
    """Pack a port as part of a concatenation."""
    return _PORT_KEY.pack(value)


_PORT_KEY = struct.Struct(">H2x")


def transport_key(transport: Transport) -> bytes:
    """Pack a protocol as part of a concatenation."""
    return _TRANSPORT_KEYS[transport]


_TRANSPORT_KEYS = {transport: bytes([transport.value, 0, 0, 0]) for transport in Transport}
