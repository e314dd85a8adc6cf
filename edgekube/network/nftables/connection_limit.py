"""
Limits the connections that one machine may have to a port: for servers that have no such limit themselves.

Mosquitto keeps each connection 70 seconds before a client says who it is, with some 50 KiB of memory, and its
own limits count strangers and boards alike.
"""

from edgekube.network.base import Transport
from edgekube.network.netlink.messages import NetfilterSocket
from edgekube.network.nftables.expressions import (
    counter,
    drop,
    limit_connections_in_set,
    load_source,
    load_source6,
    mask_network6,
    match_ports,
    match_protocol,
    new_connection,
)
from edgekube.network.nftables.transaction import (
    ADDRESS,
    ADDRESS6,
    INPUT,
    IPV4,
    IPV6,
    Hook,
    Transaction,
    commit,
)

_SOURCES = "sources"
_SIZE = 65_535
"""Machines that are counted."""


def program(port: int, limit: int) -> None:
    """
    Have the kernel drop what would be more than `limit` connections of one machine to a TCP port.

    A machine is an IPv4 address, or an IPv6 network of 64 bits. Raises NetlinkError.
    """
    changes = []
    for family, kind, source in (
        (IPV4, ADDRESS, load_source()),
        (IPV6, ADDRESS6, load_source6() + mask_network6()),
    ):
        change = Transaction(_table(port), family=family)
        change.start_afresh(f"edgekube: connections to port {port}")
        change.add_set(_SOURCES, [kind], size=_SIZE, dynamic=True)
        change.add_chain("input", hook=Hook("filter", INPUT, 0))
        matching = (match_protocol(Transport.TCP), match_ports(port, port), new_connection(), source)
        change.add_rule("input", *matching, limit_connections_in_set(_SOURCES, limit), counter(), drop())
        changes.append(change)
    with NetfilterSocket() as netlink:
        commit(netlink, changes)


def clear(port: int) -> None:
    """Remove the limit of a port, if there is one."""
    changes = []
    for family in (IPV4, IPV6):
        change = Transaction(_table(port), family=family)
        change.discard_table()
        changes.append(change)
    with NetfilterSocket() as netlink:
        commit(netlink, changes)


def _table(port: int) -> str:
    return f"edgekube-connections-{port}"
