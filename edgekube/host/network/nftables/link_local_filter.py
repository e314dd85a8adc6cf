"""Drops the link-local IPv6 packets of pods, except for neighbor discovery (RFC 4861).

This covers router advertisements, redirects and DHCPv6. The `accept_ra` sysctl is not enough, because network
managers receive router advertisements on sockets of their own. They also enable IPv6 in an IPv4-only cluster.

All functions block.
"""

from contextlib import suppress

from edgekube.host.network.netlink.messages import NetfilterSocket, NetlinkError
from edgekube.host.network.nftables import expressions as nft
from edgekube.host.network.nftables.transaction import IPV6, PREROUTING, Hook, Transaction, count_rules

TABLE = "edgekube-link-local"
_RAW = -300
_RULES = 2


def ensure() -> None:
    """Write the rules if any is missing. Raise NetlinkError if the kernel rejects them."""
    with NetfilterSocket() as netlink:
        if count_rules(netlink, TABLE, family=IPV6) == _RULES:
            return
        change = Transaction(TABLE, family=IPV6)
        change.recreate_table("edgekube: router advertisements of pods")
        change.add_chain("prerouting", hook=Hook("filter", PREROUTING, _RAW))
        from_pods = nft.match_input_interface("ek*")
        link_local = nft.load_source6() + nft.match_cidr("fe80::/10")
        change.add_rule("prerouting", from_pods, nft.match_neighbor_discovery(), nft.accept())
        change.add_rule("prerouting", from_pods, link_local, nft.drop())
        change.commit(netlink)


def clear() -> None:
    """Remove the rules, if they exist."""
    change = Transaction(TABLE, family=IPV6)
    change.discard_table()
    # A kernel that does not support this family has nothing to remove.
    with suppress(NetlinkError), NetfilterSocket() as netlink:
        change.commit(netlink)
