"""Collects changes to nftables tables and commits them as one atomic netlink batch.

As in sigs.k8s.io/knftables, nothing changes before `commit`, which applies either all changes or none. A
batch can contain thousands of messages, so the parts that they share are packed only once.
"""

import errno
import socket
import struct
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import IPv4Network, IPv6Network, collapse_addresses
from itertools import count
from typing import NamedTuple

from edgekube.host.network.netlink.messages import (
    ACK,
    APPEND,
    CREATE,
    REQUEST,
    NetfilterSocket,
    NetlinkError,
    attribute,
    attribute_list,
    attributes,
    failure,
    ignoring,
    nest,
    text,
)
from edgekube.host.network.nftables.expressions import cached, data, number

_NEWTABLE = 0
_DELTABLE = 2
_NEWCHAIN = 3
_DELCHAIN = 5
_NEWRULE = 6
_DELRULE = 8
_NEWSET = 9
_DELSET = 11
_NEWELEMENT = 12
_DELELEMENT = 14
_BEGIN = 0x10
_END = 0x11
_GET_TABLE = 10 << 8 | 1
_GET_RULE = 10 << 8 | 7
_GET_ELEMENT = 10 << 8 | 13
_DORMANT = 1
_SUBSYSTEM = 10
IPV4 = 2
IPV6 = 10
_HEADER = struct.Struct("=IHHIIBBH")
_ANONYMOUS = 1
_CONSTANT = 2
_INTERVAL = 4
_MAP = 8
_EVAL = 0x20
_INTERVAL_END = 1
_VERDICT_TYPE = 0xFFFFFF00
_ELEMENTS_PER_MESSAGE = 500
"""The number of set elements per message. A netlink attribute is limited to 64 KiB."""
SOCKET_BUFFER_BYTES = 64 << 20
"""The socket buffer size for a batch. It is only a limit, and the memory is not allocated in advance."""
ANONYMOUS_SET = "__set%d"


class Hook(NamedTuple):
    """The netfilter hook and priority of a base chain. `type` is "nat" or "filter"."""

    type: str
    number: int
    priority: int


PREROUTING, INPUT, FORWARD, OUTPUT, POSTROUTING = range(5)


class DataType(NamedTuple):
    """An nft(8) data type, with its number and its size in bytes within a concatenation."""

    number: int
    size: int = 4


ADDRESS = DataType(7)
PROTOCOL = DataType(12)
PORT = DataType(13)
MARK = DataType(19)
ADDRESS6 = DataType(8, 16)
NUMBER = DataType(4)
"""A plain integer in host byte order."""


class BatchMessage(NamedTuple):
    """One netlink message in a batch of nftables changes.

    `action` and `name` describe the message in errors.
    """

    action: str
    name: str
    type: int
    flags: int
    body: bytes

    @property
    def is_rule(self) -> bool:
        """Whether this netlink message adds an nftables rule."""
        return self.type == _NEWRULE

    @property
    def description(self) -> str:
        """The text that identifies this netlink message in an error message."""
        return f"{self.action} {self.name}"


class Transaction:
    """A list of changes to one nftables table of the family `ip` or `ip6`.

    `map_numbers` generates the numbers in the names of anonymous maps. Pass the same iterator to all
    transactions of a table, so that the names stay unique.

    If `generation` is not 0, the commit fails with ERESTART unless the ruleset still has that version.
    """

    def __init__(
        self, table: str, *, family: int = IPV4, map_numbers: Iterator[int] | None = None, generation: int = 0
    ) -> None:
        self.generation = generation
        self.steps: list[BatchMessage] = []
        self.set_sizes: dict[str, int] = {}
        """The number of elements in the last call of `add_elements` for each set."""
        self.family = family
        self.table = table
        self._table = text(1, table)
        # Set IDs must be unique within a batch, which can cover the tables of both families.
        self._set_id = family << 24
        self._numbered = map_numbers if map_numbers is not None else count(1)

    def add_table(self, comment: str = "") -> None:
        """Add the nftables table, unless it already exists."""
        self._add("table", self.table, _NEWTABLE, CREATE, self._table + _comment(6, comment))

    def delete_table(self) -> None:
        """Delete the nftables table and everything in it."""
        self._add("delete table", self.table, _DELTABLE, 0, self._table)

    def discard_table(self) -> None:
        """Delete the nftables table if it exists.

        The transaction first adds the table, because deleting a missing table would fail.
        """
        self.add_table()
        self.delete_table()

    def recreate_table(self, comment: str = "") -> None:
        """Replace the nftables table with an empty table, or create it if it does not exist."""
        self.discard_table()
        self.add_table(comment)

    def add_chain(self, name: str, *, hook: Hook | None = None) -> None:
        """Add a chain to the nftables table.

        Args:
            hook: The netfilter hook of a base chain, which gets the default policy `accept`. None adds a
                regular chain.
        """
        body = self._table + text(3, name)
        if hook is not None:
            hook_attribute = nest(4, number(1, hook.number), attribute(2, struct.pack(">i", hook.priority)))
            body += hook_attribute + number(5, 1) + text(7, hook.type)
        self.steps.append(BatchMessage("chain", name, _NEWCHAIN, CREATE, body))

    def flush_chain(self, name: str) -> None:
        """Delete all rules of an nftables chain."""
        self._add("flush chain", name, _DELRULE, 0, self._table, text(2, name))

    def delete_chain(self, name: str) -> None:
        """Delete an nftables chain. It must be empty, and no rule or map may refer to it."""
        self._add("delete chain", name, _DELCHAIN, 0, self._table, text(3, name))

    def add_rule(self, chain: str, *expressions: bytes, comment: str = "", before: int = 0) -> None:
        """Add a rule that consists of the encoded `expressions` to an nftables chain.

        The rule is appended, unless `before` is the handle of the rule that must follow it.
        """
        body = self._table + text(2, chain) + nest(4, *expressions)
        if comment:
            body += _comment(7, comment)
        if before:
            body += attribute(6, before.to_bytes(8, "big"))
        self.steps.append(
            BatchMessage("rule in", chain, _NEWRULE, CREATE if before else CREATE | APPEND, body)
        )

    def delete_rule(self, chain: str, handle: int) -> None:
        """Delete one rule of an nftables chain."""
        rule = attribute(3, handle.to_bytes(8, "big"))
        self._add("delete rule in", chain, _DELRULE, 0, self._table, text(2, chain), rule)

    def add_set(
        self, name: str, key: Sequence[DataType], *, timeout: int = 0, size: int = 0, dynamic: bool = False
    ) -> None:
        """Add a named set to the nftables table.

        Args:
            key: The data types that are concatenated to form an element.
            timeout: The lifetime of an element in seconds, or 0 for no limit. A timeout makes the set
                dynamic.
            size: The maximum number of elements, or 0 for the kernel's default.
            dynamic: Whether rules may add elements to the set.
        """
        flags = (_EVAL if dynamic or timeout else 0) | (_TIMEOUT if timeout else 0)
        values = [number(3, flags), *_key(key)]
        if timeout:
            values.append(attribute(11, struct.pack(">Q", timeout * 1000)))
        if size:
            values.append(nest(9, number(1, size)))
        self._add_set(name, values)

    def add_verdict_map(self, name: str, key: Sequence[DataType]) -> None:
        """Add an nftables map whose keys have the data types in `key` and whose values are verdicts."""
        self._add_set(name, [number(3, _MAP), *_key(key), *_VERDICTS])

    def add_map(
        self, name: str, key: Sequence[DataType], value: Sequence[DataType], *, typeof: bytes = b""
    ) -> None:
        """Add a named map to the nftables table.

        Args:
            key: The data types that are concatenated to form a key.
            value: The data types that are concatenated to form a value.
            typeof: Encoded user data that lets nft(8) display key or value types that have no name.
        """
        values = [number(3, _MAP), *_key(key), *_key(value, 6)]
        self._add_set(name, [*values, attribute(13, typeof)] if typeof else values)

    def anonymous_verdicts(self, verdicts: Sequence[bytes]) -> str:
        """Add the anonymous nftables map `{ 0 : goto ..., 1 : ... }` and return its name.

        A rule can use the name in a lookup expression. The name is chosen here, because the kernel would scan
        all names in the table to find a free one.
        """
        name = f"__map{next(self._numbered)}"
        # This user data marks the key as a number in host byte order for nft(8).
        order = attribute(13, struct.pack("=BBI", 0, 4, 1))
        kind = (number(3, _ANONYMOUS | _CONSTANT | _MAP), *_key([MARK]), *_VERDICTS)
        self._add_set(name, [*kind, nest(9, number(1, len(verdicts))), order])
        self.add_verdicts(name, [(struct.pack("=I", slot), value) for slot, value in enumerate(verdicts)])
        return name

    def anonymous_ranges(self, cidrs: Iterable[str]) -> int:
        """Add an anonymous nftables set of CIDRs, and return its ID for use in a lookup expression.

        The CIDRs must belong to the table's IP family.
        """
        key = ADDRESS6 if self.family == IPV6 else ADDRESS
        values = [number(3, _ANONYMOUS | _CONSTANT | _INTERVAL), *_key([key])]
        set_id = self._add_set(ANONYMOUS_SET, values)
        networks: list[IPv4Network] | list[IPv6Network]
        if self.family == IPV6:
            networks = list(collapse_addresses(map(IPv6Network, cidrs)))
        else:
            networks = list(collapse_addresses(map(IPv4Network, cidrs)))
        edges: list[bytes] = []
        for network in networks:
            edges.append(_element(network.network_address.packed))
            after = int(network.broadcast_address) + 1
            if after < 1 << network.max_prefixlen:
                edges.append(_element(after.to_bytes(key.size, "big"), flags=_INTERVAL_END))
        self._elements(_NEWELEMENT, CREATE, ANONYMOUS_SET, edges, number(4, set_id))
        return set_id

    def delete_set(self, name: str) -> None:
        """Delete an nftables set or map. No rule may refer to it."""
        self._add("delete set", name, _DELSET, 0, self._table, text(2, name))

    def add_elements(self, name: str, keys: Iterable[bytes]) -> None:
        """Add elements to an nftables set."""
        elements = [_element(key) for key in dict.fromkeys(keys)]
        self.set_sizes[name] = len(elements)
        self._elements(_NEWELEMENT, CREATE, name, elements)

    def add_verdicts(self, name: str, verdicts: Iterable[tuple[bytes, bytes]]) -> None:
        """Add elements to an nftables verdict map."""
        self._elements(_NEWELEMENT, CREATE, name, [_element(key, value) for key, value in verdicts])

    def add_pairs(self, name: str, pairs: Sequence[tuple[bytes, bytes]]) -> None:
        """Add key-value pairs to an nftables map.

        All keys must have the same length, and so must all values. Both lengths must be multiples of four
        bytes.
        """
        if pairs:
            before, between = _around(*map(len, pairs[0]))
            elements = [before + key + between + value for key, value in pairs]
            self._elements(_NEWELEMENT, CREATE, name, elements)

    def delete_elements(self, name: str, keys: Iterable[bytes]) -> None:
        """Delete elements from an nftables set or map."""
        self._elements(_DELELEMENT, 0, name, [_element(key) for key in keys])

    def commit(self, netlink: NetfilterSocket) -> int:
        """Commit this nftables transaction atomically, and return the number of bytes sent."""
        return commit(netlink, [self])

    def _add_set(self, name: str, values: Iterable[bytes]) -> int:
        self._set_id += 1
        self._add(
            "set",
            name,
            _NEWSET,
            CREATE,
            self._table,
            text(2, name),
            *values,
            _uncached_number(10, self._set_id),
        )
        return self._set_id

    def _elements(self, kind: int, flags: int, name: str, elements: Sequence[bytes], *extra: bytes) -> None:
        for start in range(0, len(elements), _ELEMENTS_PER_MESSAGE):
            part = nest(3, *elements[start : start + _ELEMENTS_PER_MESSAGE])
            self._add("elements of", name, kind, flags, self._table, text(2, name), *extra, part)

    def _add(self, action: str, name: str, kind: int, flags: int, *values: bytes) -> None:
        self.steps.append(BatchMessage(action, name, kind, flags, b"".join(values)))


def encode(changes: Sequence[Transaction], first: int = 0) -> bytes:
    """Encode several nftables transactions as one netlink batch.

    The sequence numbers start at `first`. Only the last change requests an acknowledgment from the kernel.
    """
    generation = max((change.generation for change in changes), default=0)
    parts = [_batch_marker(_BEGIN, first, _uncached_number(1, generation) if generation else b"")]
    pack = _HEADER.pack
    subsystem = _SUBSYSTEM << 8
    sequence = first
    last = first + sum(len(change.steps) for change in changes)
    for change in changes:
        family = change.family
        for _action, _name, kind, flags, body in change.steps:
            sequence += 1
            message_flags = flags | (REQUEST if sequence < last else REQUEST | ACK)
            parts.append(pack(20 + len(body), subsystem | kind, message_flags, sequence, 0, family, 0, 0))
            parts.append(body)
    parts.append(_batch_marker(_END, first))
    return b"".join(parts)


def commit(netlink: NetfilterSocket, changes: Sequence[Transaction]) -> int:
    """Commit several nftables transactions atomically, and return the number of bytes sent.

    This call blocks. Pass a netlink socket that stays open, because closing a socket waits until the kernel
    has cleaned up after the last commit.

    Raises:
        NetlinkError: The kernel rejected some netlink messages, which the error lists. Nothing was changed.
    """
    steps = [step for change in changes for step in change.steps]
    if not steps:
        return 0
    first = netlink.reserve(len(steps) + 1)
    batch = encode(changes, first)
    netlink.send(batch)
    failures = _read_failures(netlink, first, first + len(steps))
    if failures:
        raise _error(changes[0], steps, failures)
    return len(batch)


def _error(
    change: Transaction, steps: Sequence[BatchMessage], failures: Sequence[tuple[int, int, str]]
) -> NetlinkError:
    named = [steps[number - 1].description if number else "batch" for number, _errno, _detail in failures[:4]]
    more = f" and {len(failures) - 4} more" if len(failures) > 4 else ""
    _number, errno, detail = failures[0]
    return NetlinkError(f"nftables {change.table}: {', '.join(named)}{more}", errno, detail)


_TIMEOUT = 0x10


def _read_failures(netlink: NetfilterSocket, first: int, last: int) -> list[tuple[int, int, str]]:
    """Read the kernel's replies to an nftables batch, and return the rejected messages.

    Reading stops when the last message, or the batch as a whole, is acknowledged or rejected.

    Returns:
        The position, errno and kernel explanation of each rejected message. Positions start at 1, and 0
        stands for the whole batch.
    """
    failures: list[tuple[int, int, str]] = []
    while True:
        for reply in netlink.receive():
            failed = failure(reply)
            if failed is None or not first <= reply.sequence <= last:
                continue
            if failed[0]:
                failures.append((reply.sequence - first, *failed))
            if reply.sequence in {first, last}:
                return failures


def _batch_marker(kind: int, sequence: int, body: bytes = b"") -> bytes:
    # The resource id (the subsystem) is big-endian.
    subsystem = socket.htons(_SUBSYSTEM)
    return _HEADER.pack(20 + len(body), kind, REQUEST, sequence, 0, 0, 0, subsystem) + body


def _uncached_number(kind: int, value: int) -> bytes:
    """Pack a number as a netlink attribute without caching the result.

    Use this for numbers that occur only once, which would otherwise fill the cache of packed attributes.
    """
    return _NUMBER.pack(8, kind, value.to_bytes(4, "big"))


_NUMBER = struct.Struct("=HH4s")


@cached
def _around(key: int, value: int) -> tuple[bytes, bytes]:
    """Return the netlink bytes that precede and follow the key in an nftables map element.

    `key` and `value` are the sizes of the element's key and value, in bytes.
    """
    between = nest(2, data(bytes(value)))[:-value]
    return nest(1, nest(1, data(bytes(key))), between + bytes(value))[: -len(between) - value - key], between


def _key(fields: Sequence[DataType], first: int = 4) -> tuple[bytes, bytes]:
    """Pack the data type and length of an nftables set key (`first=4`) or value (`first=6`).

    `first` is the netlink attribute number of the type. The type uses six bits per field, as nft(8) expects.
    """
    kind = 0
    for field in fields:
        kind = kind << 6 | field.number
    return number(first, kind), number(first + 1, sum(field.size for field in fields))


def _element(key: bytes, value: bytes | None = None, *, flags: int = 0) -> bytes:
    values = [nest(1, data(key))]
    if value is not None:
        values.append(nest(2, value))
    if flags:
        values.append(number(3, flags))
    return nest(1, *values)


_VERDICTS = (number(6, _VERDICT_TYPE), number(7, 4))
_MAX_COMMENT_BYTES = 128


def _comment(kind: int, comment: str) -> bytes:
    """Pack a comment in nft(8)'s format, truncated to 128 bytes.

    The format is the type 0, the length and a null-terminated string.
    """
    if not comment:
        return b""
    encoded = comment.encode() + b"\0"
    if len(encoded) > _MAX_COMMENT_BYTES:
        encoded = encoded[: _MAX_COMMENT_BYTES - 1].decode(errors="ignore").encode() + b"\0"
    return attribute(kind, bytes([0, len(encoded)]) + encoded)


def count_rules(netlink: NetfilterSocket, table: str, *, family: int = IPV4) -> int:
    """Return the number of rules in an nftables table, or 0 if the table does not exist or is dormant.

    Args:
        table: The name of the table.
        family: The table's address family, IPV4 or IPV6.
    """
    with ignoring(errno.ENOENT):
        reply = netlink.get("table", _GET_TABLE, bytes([family, 0, 0, 0]) + text(1, table))
        if not int.from_bytes(attributes(reply, 4).get(2, b""), "big") & _DORMANT:
            return sum(1 for _rule in list_rules(netlink, table, family=family))
    return 0


def count_elements(netlink: NetfilterSocket, table: str, *, family: int, name: str) -> int:
    """Return the number of elements in the set or map `name`. Raise NetlinkError if it does not exist."""
    body = bytes([family, 0, 0, 0]) + text(1, table) + text(2, name)
    replies = netlink.dump(f"elements of {name}", _GET_ELEMENT, body)
    return sum(1 for reply in replies for _ in attribute_list(attributes(reply, 4).get(3, b"")))


def is_in_effect(netlink: NetfilterSocket, change: Transaction) -> bool:
    """Return whether a table has as many rules and set elements as a transaction that replaces it."""
    rules = sum(step.is_rule for step in change.steps)
    if count_rules(netlink, change.table, family=change.family) != rules:
        return False
    sizes: dict[str, int] = {}
    with ignoring(errno.ENOENT):
        for name in change.set_sizes:
            sizes[name] = count_elements(netlink, change.table, family=change.family, name=name)
    return sizes == change.set_sizes


def list_rules(netlink: NetfilterSocket, table: str, *, family: int) -> Iterator[bytes]:
    """Yield the raw netlink message of each rule in an nftables table.

    A missing table has no rules.

    Args:
        table: The name of the table.
        family: The table's address family, IPV4 or IPV6.
    """
    with ignoring(errno.ENOENT):
        yield from netlink.dump("rules", _GET_RULE, bytes([family, 0, 0, 0]) + text(1, table))
