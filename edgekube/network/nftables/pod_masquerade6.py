"""Masquerades pods' IPv6 traffic to addresses outside the cluster."""

from collections.abc import Callable
from ipaddress import IPv6Network

from edgekube.network.netlink import NetfilterSocket
from edgekube.network.nftables.expressions import (
    cmp,
    counter,
    load_destination6,
    load_source6,
    masquerade,
)
from edgekube.network.nftables.families import IPV6_FAMILY
from edgekube.network.nftables.pod_masquerade import TABLE
from edgekube.network.nftables.site_rules import SITE_RULES, write_site_rules
from edgekube.network.nftables.source_check import count_source_check, write_source_check
from edgekube.network.nftables.transaction import (
    IPV6,
    POSTROUTING,
    Hook,
    Transaction,
    count_rules,
)


def program(pod_cidr: str, cluster_cidr: str, service_cidr: str) -> None:
    """Make the table afresh; prefix lengths must be multiples of 8."""
    change = Transaction(TABLE, family=IPV6)
    change.start_afresh("edgekube: pods")
    change.add_chain("postrouting", hook=Hook("nat", POSTROUTING, 100))
    rule = (
        _within(load_source6, pod_cidr, equal=True),
        _within(load_destination6, cluster_cidr, equal=False),
        # Multicast and link-local are the link's business.
        _within(load_destination6, "ff00::/8", equal=False),
        _within(load_destination6, "fe80::/16", equal=False),
        counter(),
        masquerade(),
    )
    change.add_rule("postrouting", *rule, comment="pods to the world")
    write_site_rules(change, IPV6_FAMILY, pod_cidr=pod_cidr, service_cidr=service_cidr)
    write_source_check(change, IPV6_FAMILY, cluster_cidr, service_cidr)
    with NetfilterSocket() as netlink:
        change.commit(netlink)


def ensure(pod_cidr: str, cluster_cidr: str, service_cidr: str) -> None:
    """Make the table if it is not whole."""
    with NetfilterSocket() as netlink:
        if count_rules(netlink, TABLE, family=IPV6) == 1 + SITE_RULES + count_source_check(
            cluster_cidr, service_cidr
        ):
            return
    program(pod_cidr, cluster_cidr, service_cidr)


def clear() -> None:
    """Remove the table, if it is there."""
    change = Transaction(TABLE, family=IPV6)
    change.add_table()
    change.delete_table()
    with NetfilterSocket() as netlink:
        change.commit(netlink)


def _within(load: Callable[..., bytes], cidr: str, *, equal: bool) -> bytes:
    """Compare the prefix's bytes alone, as nft(8) does for prefixes of whole bytes."""
    network = IPv6Network(cidr)
    size = network.prefixlen // 8
    return load(size=size) + cmp(network.network_address.packed[:size], equal=equal)
