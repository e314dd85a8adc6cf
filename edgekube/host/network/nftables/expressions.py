"""Encodes the nftables expressions that rules are made of.

Most expressions are packed by pyroute2 and cached. pyroute2 takes 0.3 ms per expression, so expressions that
differ for every Service (those with a chain, set or address) are packed directly.

The expressions use the 4-byte registers 8 to 23, and register 0 for the verdict. The module offers only
expressions that `nft` can display, so that `nft list ruleset` shows every rule.
"""

import socket
import struct
from functools import lru_cache
from ipaddress import ip_network

from pyroute2.netlink.nfnetlink.nftsocket import Cmp, Meta, nft_contains_expr

from edgekube.host.network.base import Transport
from edgekube.host.network.netlink.messages import attribute, nest, text
from edgekube.lib.net.hosts import socket_family

VERDICT = 0
FIRST = 8
"""The first data register. A concatenation of three values uses registers 8, 9 and 10."""

_DROP = 0
_ACCEPT = 1
_JUMP = -3
_GOTO = -4
_NUMBER_HEADER = struct.Struct("=HH")

cached = lru_cache(512)
"""Caches expressions that thousands of rules share.

Without it, packing them takes half the time of a batch.
"""

Value = int | str | bytes | tuple[str, ...]
"""An attribute value, which is a number, a constant's name, bytes to compare or mask with, or flag names."""


@cached
def expression(name: str, **values: Value) -> bytes:
    """Encode one nftables expression as an element of a rule's expression list.

    Keyword arguments become attributes. For example, `expression("meta", dreg=8)` sets NFTA_META_DREG.
    """
    attributes = getattr(nft_contains_expr.nft_expr, f"nft_{name}")
    prefix = attributes.nla_map[0][0].removesuffix("UNSPEC")
    kinds = {kind: getattr(attributes, str(form), None) for kind, form in attributes.nla_map}
    packed = [(f"{prefix}{key.upper()}", value) for key, value in values.items()]
    message = nft_contains_expr.nft_expr()
    message["attrs"] = [
        ("NFTA_EXPR_NAME", name),
        (
            "NFTA_EXPR_DATA",
            {"attrs": [(kind, _to_pyroute2_value(kinds[kind], value)) for kind, value in packed]},
        ),
    ]
    message.encode()
    return nest(1, bytes(message.data[4:]))


def _to_pyroute2_value(kind: type | None, value: Value) -> object:
    """Convert a value to the format that pyroute2's attribute class `kind` expects."""
    if isinstance(value, bytes):
        return {"attrs": [("NFTA_DATA_VALUE", value)]}
    constants = getattr(kind, "ops", None)
    if isinstance(value, str) and isinstance(constants, dict):
        return next(number for number, name in constants.items() if name == value)
    return value


@cached
def number(kind: int, value: int) -> bytes:
    """Pack an unsigned 32-bit attribute in big-endian order, as nftables requires."""
    return _NUMBER_HEADER.pack(8, kind) + value.to_bytes(4, "big")


def data(value: bytes) -> bytes:
    """Pack bytes as an NFTA_DATA_VALUE attribute."""
    return attribute(1, value)


def goto_chain(chain: str) -> bytes:
    """Pack the verdict `goto chain` as the value of a map element."""
    return nest(2, _GOTO_CODE, text(2, chain))


_GOTO_CODE = attribute(1, struct.pack(">i", _GOTO))


def drop() -> bytes:
    """Encode the verdict `drop`."""
    return _verdict(_DROP)


def accept() -> bytes:
    """Encode the verdict `accept`. Other base chains can still drop the packet."""
    return _verdict(_ACCEPT)


def _verdict(code: int, chain: str = "") -> bytes:
    verdict = nest(2, attribute(1, struct.pack(">i", code)), *([text(2, chain)] if chain else []))
    return _immediate(VERDICT, verdict)


def _immediate(register: int, value: bytes) -> bytes:
    return nest(1, _IMMEDIATE, nest(2, number(1, register), nest(2, value)))


_IMMEDIATE = text(1, "immediate")


def jump(chain: str) -> bytes:
    """Encode the verdict `jump chain`."""
    return _verdict(_JUMP, chain)


def goto(chain: str) -> bytes:
    """Encode the verdict `goto chain`."""
    return _verdict(_GOTO, chain)


def _header(offset: int, length: int, register: int) -> bytes:
    """Load bytes of a packet's IP header."""
    return expression("payload", dreg=register, base="NFT_PAYLOAD_NETWORK_HEADER", offset=offset, len=length)


def load_source(register: int = FIRST) -> bytes:
    """Load the IPv4 source address (`ip saddr`) into a register."""
    return _header(12, 4, register)


def load_destination(register: int = FIRST) -> bytes:
    """Load the IPv4 destination address (`ip daddr`) into a register."""
    return _header(16, 4, register)


def load_source6(register: int = FIRST) -> bytes:
    """Load the IPv6 source address (`ip6 saddr`) into four registers."""
    return _header(8, 16, register)


def mask_network6(register: int = FIRST) -> bytes:
    """Mask an IPv6 address to its /64 network (`& ffff:ffff:ffff:ffff::`).

    A machine can assign itself any address in its /64 network, so all of them count as one.
    """
    return _mask(register, b"\xff" * 8 + bytes(8), bytes(16))


def load_destination6(register: int = FIRST) -> bytes:
    """Load the IPv6 destination address (`ip6 daddr`) into four registers."""
    return _header(24, 16, register)


def load_protocol(register: int) -> bytes:
    """Load the transport protocol (`meta l4proto`) into a register."""
    return expression("meta", dreg=register, key=Meta.NFT_META_L4PROTO)


@cached
def match_protocol(transport: Transport) -> bytes:
    """Match packets of one transport protocol, as in `meta l4proto tcp`."""
    return load_protocol(FIRST) + cmp(bytes([transport.value]))


def match_neighbor_discovery() -> bytes:
    """Match IPv6 neighbor solicitations and advertisements (`icmpv6 type 135-136`)."""
    kind = expression("payload", dreg=FIRST, base="NFT_PAYLOAD_TRANSPORT_HEADER", offset=0, len=1)
    at_least = expression("cmp", sreg=FIRST, op=Cmp.NFT_CMP_GTE, data=bytes([135]))
    at_most = expression("cmp", sreg=FIRST, op=Cmp.NFT_CMP_LTE, data=bytes([136]))
    return load_protocol(FIRST) + cmp(bytes([socket.IPPROTO_ICMPV6])) + kind + at_least + at_most


def load_port(register: int) -> bytes:
    """Load the destination port (`th dport`) into a register."""
    return expression("payload", dreg=register, base="NFT_PAYLOAD_TRANSPORT_HEADER", offset=2, len=2)


def load_source_port(register: int) -> bytes:
    """Load the source port (`th sport`) into a register."""
    return expression("payload", dreg=register, base="NFT_PAYLOAD_TRANSPORT_HEADER", offset=0, len=2)


def match_vxlan(port: int, vni: int) -> bytes:
    """Match VXLAN packets of one network (`udp dport port @th,96,24 vni`, RFC 7348, section 5)."""
    number = expression("payload", dreg=FIRST, base="NFT_PAYLOAD_TRANSPORT_HEADER", offset=12, len=3)
    return match_protocol(Transport.UDP) + match_ports(port, port) + number + cmp(vni.to_bytes(3, "big"))


def match_ports(first: int, last: int) -> bytes:
    """Match destination ports from `first` to `last`, inclusive (`th dport first-last`)."""
    low = struct.pack(">H", first)
    high = struct.pack(">H", last)
    if first == last:
        return load_port(FIRST) + cmp(low)
    at_least = expression("cmp", sreg=FIRST, op=Cmp.NFT_CMP_GTE, data=low)
    return load_port(FIRST) + at_least + expression("cmp", sreg=FIRST, op=Cmp.NFT_CMP_LTE, data=high)


def established() -> bytes:
    """Match packets of existing connections (`ct state established,related`)."""
    states = _mask(FIRST, struct.pack("=I", _ESTABLISHED | _RELATED), bytes(4))
    return expression("ct", dreg=FIRST, key="NFT_CT_STATE") + states + cmp(bytes(4), equal=False)


_ESTABLISHED = 2
_RELATED = 4
_NEW = 8


def new_connection() -> bytes:
    """Match packets that start a connection (`ct state new`)."""
    state = _mask(FIRST, struct.pack("=I", _NEW), bytes(4))
    return expression("ct", dreg=FIRST, key="NFT_CT_STATE") + state + cmp(bytes(4), equal=False)


def match_translated_destination() -> bytes:
    """Match packets of connections whose destination was translated (`ct status dnat`)."""
    status = _mask(FIRST, struct.pack("=I", _DESTINATION_NAT), bytes(4))
    return expression("ct", dreg=FIRST, key="NFT_CT_STATUS") + status + cmp(bytes(4), equal=False)


_DESTINATION_NAT = 0x20


def load_original_destination(family: int) -> bytes:
    """Load the destination address from before NAT (`ct original ip daddr` or `ip6 daddr`)."""
    key = "NFT_CT_DST_IP6" if family == socket.AF_INET6 else "NFT_CT_DST_IP"
    return expression("ct", dreg=FIRST, key=key, direction=0)


def _mask(register: int, mask: bytes, xor: bytes) -> bytes:
    return expression("bitwise", sreg=register, dreg=register, len=len(mask), mask=mask, xor=xor)


def cmp(value: bytes, *, equal: bool = True, register: int = FIRST) -> bytes:
    """Match if a register equals `value`.

    Args:
        equal: Pass False to match if the register differs from `value`.
    """
    relation = Cmp.NFT_CMP_EQ if equal else Cmp.NFT_CMP_NEQ
    return expression("cmp", sreg=register, op=relation, data=value)


def match_cidr(cidr: str, *, equal: bool = True, register: int = FIRST) -> bytes:
    """Match if the IPv4 or IPv6 address in a register is in `cidr`.

    Args:
        equal: Pass False to match addresses outside `cidr`.
    """
    network = ip_network(cidr)
    mask = network.netmask.packed
    same = cmp(network.network_address.packed, equal=equal, register=register)
    is_host = network.prefixlen == network.max_prefixlen
    return same if is_host else _mask(register, mask, bytes(len(mask))) + same


def match_local_destination(*, equal: bool = True) -> bytes:
    """Match packets addressed to this machine (`fib daddr type local`), or the opposite."""
    return _is_local(_BY_DESTINATION, equal=equal)


def match_local_source() -> bytes:
    """Match packets whose source is an address of this machine (`fib saddr type local`)."""
    return _is_local(_BY_SOURCE, equal=True)


def _is_local(which: int, *, equal: bool) -> bytes:
    return _fib(which, _ADDRESS_TYPE) + cmp(struct.pack("=I", _LOCAL), equal=equal)


_INTERFACE = 1
_INTERFACE_NAME = 2
_ADDRESS_TYPE = 3
"""NFT_FIB_RESULT_ADDRTYPE. The two constants above are NFT_FIB_RESULT_OIF and NFT_FIB_RESULT_OIFNAME."""
_BY_SOURCE = 1
_BY_DESTINATION = 2
_BY_INPUT_INTERFACE = 8
_PRESENT = 0x20
"""The flag that only checks whether a route exists.

The three constants above are NFTA_FIB_F_SADDR, NFTA_FIB_F_DADDR and NFTA_FIB_F_IIF.
"""
_LOCAL = 2
"""RTN_LOCAL (rtnetlink(7))."""


@cached
def _fib(flags: int, result: int) -> bytes:
    """Encode an nftables `fib` expression, which loads the result of a route lookup.

    The expression is packed directly, because pyroute2 wrongly treats `result` as a set of flags.
    """
    return nest(1, text(1, "fib"), nest(2, number(1, FIRST), number(2, result), number(3, flags)))


def match_forged_source() -> bytes:
    """Match packets with a spoofed source address (`fib saddr . iif oif missing`).

    A source is spoofed if no route to it uses the interface on which the packet arrived.
    """
    return _fib(_BY_SOURCE | _BY_INPUT_INTERFACE | _PRESENT, _INTERFACE) + cmp(bytes(4))


def match_route_back(interface: str, *, equal: bool = True) -> bytes:
    """Match if the route to the packet's source uses `interface` (`fib saddr oifname`).

    Pass `equal=False` to negate the match.
    """
    return _fib(_BY_SOURCE, _INTERFACE_NAME) + cmp(_interface_name(interface), equal=equal)


def match_listening_socket() -> bytes:
    """Match packets for which a local socket is listening (`socket transparent 0`).

    This expression cannot be used in the output hook.
    """
    return expression("socket", key="NFT_SOCKET_TRANSPARENT", dreg=FIRST) + cmp(b"\0")


def match_input_interface(interface: str, *, equal: bool = True) -> bytes:
    """Match packets that arrived on `interface` (`iifname`).

    A name that ends in `*` matches as a prefix. Pass `equal=False` to negate the match.
    """
    loaded = expression("meta", dreg=FIRST, key=Meta.NFT_META_IIFNAME)
    return loaded + cmp(_interface_name(interface), equal=equal)


def match_output_interface(interface: str) -> bytes:
    """Match packets that leave through `interface` (`oifname`). A trailing `*` is a wildcard."""
    return expression("meta", dreg=FIRST, key=Meta.NFT_META_OIFNAME) + cmp(_interface_name(interface))


def _interface_name(name: str) -> bytes:
    return name[:-1].encode() if name.endswith("*") else name.encode().ljust(16, b"\0")


def set_mark(bit: int) -> bytes:
    """Set a bit in the packet mark (`meta mark set meta mark or bit`)."""
    keep = struct.pack("=I", 0xFFFFFFFF ^ bit)
    add = struct.pack("=I", bit)
    return _load_mark() + _mask(FIRST, keep, add) + expression("meta", key=Meta.NFT_META_MARK, sreg=FIRST)


def match_mark(bit: int) -> bytes:
    """Match packets whose mark has a bit set (`meta mark and bit != 0`)."""
    return _load_mark() + _mask(FIRST, struct.pack("=I", bit), bytes(4)) + cmp(bytes(4), equal=False)


def match_mark_like_iptables(bit: int) -> bytes:
    """Match packets whose mark has a bit set, in the form that iptables shows as `-m mark --mark bit/bit`."""
    packed = struct.pack("=I", bit)
    return _load_mark() + _mask(FIRST, packed, bytes(4)) + cmp(packed)


def _load_mark() -> bytes:
    return expression("meta", dreg=FIRST, key=Meta.NFT_META_MARK)


def lookup(name: str, *, into: int | None = None, set_id: int = 0, inverted: bool = False) -> bytes:
    """Look up the key that starts at register FIRST in a set or map (`@name`).

    Args:
        name: The name of the set or map.
        into: The register for the result of a map lookup (`map` or `vmap`). None tests set membership.
        set_id: The ID of an anonymous set in the same transaction, or 0 for a named set.
        inverted: Whether to match keys that are not in the set (`!= @name`).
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


def numgen(modulus: int, *, random: bool) -> bytes:
    """Load a round-robin or random number (`numgen inc mod modulus`).

    Args:
        modulus: The number of possible values.
        random: Whether to use `numgen random` instead of a counter.
    """
    return numgen_without_offset(modulus, random=random) + bytes(4)


@cached
def numgen_without_offset(modulus: int, *, random: bool) -> bytes:
    """Encode the nftables `numgen` expression without its offset.

    The offset is the last four bytes, which the caller appends.
    """
    kind = "NFT_NG_RANDOM" if random else "NFT_NG_INCREMENTAL"
    return expression("numgen", dreg=FIRST, modulus=modulus, type=kind, offset=0)[:-4]


def immediate(value: bytes, register: int) -> bytes:
    """Load a constant into a register."""
    return _immediate(register, data(value))


def dnat(family: int, *, port: int) -> bytes:
    """Encode a `dnat to` statement that reads its target from nftables registers.

    The address is in register `FIRST`, and the port is in the register that `port` names.
    """
    return expression("nat", type="NFT_NAT_DNAT", family=family, reg_addr_min=FIRST, reg_proto_min=port)


def snat(family: int, address: str) -> bytes:
    """Encode the statement `snat to address`."""
    translate = expression("nat", type="NFT_NAT_SNAT", family=family, reg_addr_min=FIRST)
    return immediate(address_key(address), FIRST) + translate


def masquerade() -> bytes:
    """Encode the statement `masquerade fully-random`."""
    return expression("masq", flags=("NF_NAT_RANGE_PROTO_RANDOM_FULLY",))


def reject(code: int) -> bytes:
    """Reject a packet with an ICMP or ICMPv6 "destination unreachable" message with this code.

    The family-independent ICMPX type is not used, because it would drop the packet silently.
    """
    return expression("reject", type="NFT_REJECT_ICMP_UNREACH", icmp_code=code)


def reject_with_tcp_reset() -> bytes:
    """Encode `reject with tcp reset`. Use it only in rules that match TCP packets."""
    return expression("reject", type="NFT_REJECT_TCP_RST")


def update_set(name: str) -> bytes:
    """Add the key in register FIRST to a set, or restart its timeout (`update @name`)."""
    return nest(1, _DYNSET, nest(2, text(1, name), number(3, 1), number(4, FIRST)))


def limit_connections_in_set(name: str, limit: int) -> bytes:
    """Match if the key in register FIRST has more than `limit` connections.

    In nft syntax, this is `add @name { ... ct count over limit }`.
    """
    counted = nest(7, text(1, "connlimit"), nest(2, number(1, limit), number(2, 1)))
    return nest(1, _DYNSET, nest(2, text(1, name), number(3, 0), number(4, FIRST), counted))


_DYNSET = text(1, "dynset")


def counter() -> bytes:
    """Encode the `counter` statement, which counts the packets and bytes that match a rule."""
    return expression("counter", bytes=0, packets=0)


def address_key(address: str) -> bytes:
    """Pack an IPv4 or IPv6 address as a set key."""
    return socket.inet_pton(socket_family(address), address)


def port_key(value: int) -> bytes:
    """Pack a port number as part of a concatenated set key."""
    return _PORT_KEY.pack(value)


_PORT_KEY = struct.Struct(">H2x")


def transport_key(transport: Transport) -> bytes:
    """Pack a transport protocol as part of a concatenated set key."""
    return _TRANSPORT_KEYS[transport]


_TRANSPORT_KEYS = {transport: bytes([transport.value, 0, 0, 0]) for transport in Transport}
