"""Counts the bytes that an interface exchanges with hosts outside its LAN.

This traffic uses the router's mobile data plan. The interface's own counters cannot measure it, because they
also include LAN traffic, such as a camera stream or an image layer from another node. The counters are in an
nftables table that stays in the kernel while the agent restarts, so no traffic is missed.

All functions block and can raise NetlinkError.
"""

import zlib
from collections.abc import Collection, Iterator
from contextlib import suppress

from edgekube.host.network.base import Transport
from edgekube.host.network.netlink.messages import NetfilterSocket, NetlinkError, attribute_list, attributes
from edgekube.host.network.nftables import expressions as nft
from edgekube.host.network.nftables.families import FAMILIES, AddressFamily
from edgekube.host.network.nftables.transaction import (
    ANONYMOUS_SET,
    POSTROUTING,
    PREROUTING,
    Hook,
    Transaction,
    list_rules,
)

TABLE = "edgekube-uplink"
_NEVER_ROUTED = ("0.0.0.0/32", "169.254.0.0/16", "224.0.0.0/3", "::/128", "fe80::/10", "ff00::/8")
_BEFORE_ALL = -500
_AFTER_ALL = 500
_RULE_EXPRESSIONS = 4
_RULE_COMMENT = 7
_EXPRESSION_NAME = 1
_EXPRESSION_DATA = 2
_COUNTER_BYTES = 1


def read(
    interface: str,
    lans: Collection[str],
    *,
    pod_cidrs: Collection[str] = (),
    proxies: Collection[tuple[str, int]] = (),
) -> dict[str, int]:
    """Return the bytes sent to and received from hosts outside the LAN, by IP family name.

    A counter starts at 0 on the first call, when the arguments change, and after another program flushes it.

    Args:
        interface: The name of the uplink interface.
        lans: The CIDRs of the local networks. Only IP families that appear here are counted.
        pod_cidrs: Additional CIDRs whose traffic is not counted.
        proxies: The addresses and ports of HTTP proxies, whose traffic is counted even on the LAN.
    """
    counts = {}
    with NetfilterSocket() as netlink:
        for family in (each for each in FAMILIES if any(cidr in each for cidr in lans)):
            local = sorted({cidr for cidr in (*lans, *pod_cidrs, *_NEVER_ROUTED) if cidr in family})
            endpoints = sorted(each for each in proxies if each[0] in family)
            comment = f"beyond the LAN {zlib.crc32(repr((interface, local, endpoints)).encode()):08x}"
            found = list(_counters(netlink, family, comment=comment))
            if len(found) != 2 * (1 + len(endpoints)):
                found = []
                _table(family, interface, local=local, proxies=endpoints, comment=comment).commit(netlink)
            counts[family.name] = sum(found)
    return counts


def clear() -> None:
    """Remove the nftables tables that count uplink traffic, if they exist."""
    with NetfilterSocket() as netlink:
        for family in FAMILIES:
            change = Transaction(TABLE, family=family.number)
            change.delete_table()
            with suppress(NetlinkError):
                change.commit(netlink)


def _table(
    family: AddressFamily,
    interface: str,
    *,
    local: Collection[str],
    proxies: Collection[tuple[str, int]],
    comment: str,
) -> Transaction:
    change = Transaction(TABLE, family=family.number)
    change.recreate_table("edgekube: data budget")
    for chain, hook, match_interface, load_peer in (
        ("received", Hook("filter", PREROUTING, _BEFORE_ALL), nft.match_input_interface, family.source),
        ("sent", Hook("filter", POSTROUTING, _AFTER_ALL), nft.match_output_interface, family.destination),
    ):
        change.add_chain(chain, hook=hook)
        load_port = nft.load_port if chain == "sent" else nft.load_source_port
        for address, port in proxies:
            change.add_rule(
                chain,
                match_interface(interface),
                load_peer(nft.FIRST) + nft.cmp(nft.address_key(address)),
                nft.match_protocol(Transport.TCP) + load_port(nft.FIRST) + nft.cmp(port.to_bytes(2)),
                nft.counter(),
                nft.accept(),  # The next rule would count a distant proxy again.
                comment=comment,
            )
        distant = nft.lookup(ANONYMOUS_SET, set_id=change.anonymous_ranges(local), inverted=True)
        change.add_rule(
            chain, match_interface(interface), load_peer(nft.FIRST), distant, nft.counter(), comment=comment
        )
    return change


def _counters(netlink: NetfilterSocket, family: AddressFamily, *, comment: str) -> Iterator[int]:
    """Yield the byte counter of each nftables rule that has the given comment."""
    for rule in (attributes(each, 4) for each in list_rules(netlink, TABLE, family=family.number)):
        if comment.encode() in rule.get(_RULE_COMMENT, b""):
            for expression in (attributes(each) for _, each in attribute_list(rule[_RULE_EXPRESSIONS])):
                if expression[_EXPRESSION_NAME] == b"counter\0":
                    yield int.from_bytes(attributes(expression[_EXPRESSION_DATA])[_COUNTER_BYTES], "big")
