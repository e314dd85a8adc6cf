"""Limits the number of connections that one machine may open to a TCP port.

This protects servers that have no such limit themselves. Mosquitto keeps an unauthenticated connection open
for 70 seconds, which uses about 50 KiB of memory. Its own limits do not distinguish unauthenticated clients
from nodes.
"""

from edgekube.host.network.base import Transport
from edgekube.host.network.netlink.messages import NetfilterSocket
from edgekube.host.network.nftables.expressions import (
    FIRST,
    counter,
    drop,
    limit_connections_in_set,
    load_destination,
    load_destination6,
    load_source,
    load_source6,
    mask_network6,
    match_ports,
    match_protocol,
    new_connection,
)
from edgekube.host.network.nftables.transaction import (
    ADDRESS,
    ADDRESS6,
    INPUT,
    IPV4,
    IPV6,
    Hook,
    Transaction,
    commit,
    count_rules,
)

_SOURCES = "sources"
_MAX_SOURCES = 65_535
"""The maximum number of machines whose connections are counted."""


def program(port: int, limit: int) -> None:
    """Drop new connections to a TCP port from any machine that exceeds `limit` connections.

    One IPv4 address or one IPv6 /64 network counts as one machine. Each of this machine's addresses has its
    own count, because a node keeps its pods away only from the addresses that its agent uses.

    Raises:
        NetlinkError: The kernel rejected the rules.
    """
    changes = []
    for family, kind, addresses in (
        (IPV4, ADDRESS, load_source() + load_destination(FIRST + 1)),
        (IPV6, ADDRESS6, load_source6() + mask_network6() + load_destination6(FIRST + 4)),
    ):
        change = Transaction(_table(port), family=family)
        change.recreate_table(f"edgekube: connections to port {port}")
        change.add_set(_SOURCES, [kind, kind], size=_MAX_SOURCES, dynamic=True)
        change.add_chain("input", hook=Hook("filter", INPUT, 0))
        matching = (match_protocol(Transport.TCP), match_ports(port, port), new_connection(), addresses)
        change.add_rule("input", *matching, limit_connections_in_set(_SOURCES, limit), counter(), drop())
        changes.append(change)
    with NetfilterSocket() as netlink:
        commit(netlink, changes)


def ensure(port: int, limit: int) -> None:
    """Call `program` if another program has removed the rules. Rewriting them would reset the counts."""
    with NetfilterSocket() as netlink:
        if all(count_rules(netlink, _table(port), family=family) for family in (IPV4, IPV6)):
            return
    program(port, limit)


def clear(port: int) -> None:
    """Remove the connection limit of a port, if it has one."""
    changes = []
    for family in (IPV4, IPV6):
        change = Transaction(_table(port), family=family)
        change.discard_table()
        changes.append(change)
    with NetfilterSocket() as netlink:
        commit(netlink, changes)


def _table(port: int) -> str:
    return f"edgekube-connections-{port}"
