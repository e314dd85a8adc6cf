"""Rejects the connections that a node would forward from pods to the cluster's MQTT brokers.

They would have the node's address, so a pod could use up the node's share in `connection_limit`.
"""

from collections.abc import Collection
from contextlib import suppress

from edgekube.host.network.base import Transport
from edgekube.host.network.netlink.messages import NetfilterSocket, NetlinkError
from edgekube.host.network.nftables import expressions as nft
from edgekube.host.network.nftables.families import FAMILIES, family_of
from edgekube.host.network.nftables.transaction import FORWARD, Hook, Transaction, count_rules

TABLE = "edgekube-brokers"


def ensure(cluster_cidr: str, brokers: Collection[tuple[str, int]], *, afresh: bool) -> None:
    """Write the rules of one IP family if any is missing, or if `afresh` is true."""
    family = family_of(cluster_cidr)
    targets = sorted(each for each in brokers if each[0] in family)
    with NetfilterSocket() as netlink:
        if not afresh and count_rules(netlink, TABLE, family=family.number) == len(targets):
            return
        change = Transaction(TABLE, family=family.number)
        change.recreate_table("edgekube: pods to brokers")
        change.add_chain("forward", hook=Hook("filter", FORWARD, 0))
        for address, port in targets:
            change.add_rule(
                "forward",
                nft.match_protocol(Transport.TCP) + nft.match_ports(port, port),
                family.source(nft.FIRST) + nft.match_cidr(cluster_cidr),
                family.destination(nft.FIRST) + nft.cmp(family.pack(address)),
                nft.reject_with_tcp_reset(),
            )
        change.commit(netlink)


def clear() -> None:
    """Remove the rules of both IP families."""
    for family in FAMILIES:
        change = Transaction(TABLE, family=family.number)
        change.discard_table()
        # A kernel that does not support this family has nothing to remove.
        with suppress(NetlinkError), NetfilterSocket() as netlink:
            change.commit(netlink)
