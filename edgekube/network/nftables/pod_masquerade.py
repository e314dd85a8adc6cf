"""
Masquerades pods' traffic to addresses outside the cluster.

Where a pod has hostPorts, the node reaches it from 127.0.0.0/8 too. That takes route_localnet on the pod's
interface, by which the pod would reach whatever listens on the node's 127.0.0.1 (CVE-2020-8558), but for `guard`.
"""

from edgekube.network.netlink import NetfilterSocket
from edgekube.network.nftables.expressions import (
    counter,
    drop,
    load_destination,
    load_source,
    masquerade,
    match_cidr,
    match_input_interface,
    match_local_destination,
)
from edgekube.network.nftables.families import IPV4_FAMILY
from edgekube.network.nftables.site_rules import SITE_RULES, write_site_rules
from edgekube.network.nftables.source_check import count_source_check, write_source_check
from edgekube.network.nftables.transaction import POSTROUTING, PREROUTING, Hook, Transaction, count_rules

TABLE = "edgekube-pods"
_LOOPBACK = "127.0.0.0/8"
_RAW = -300


def program(pod_cidr: str, cluster_cidr: str, service_cidr: str, *, loopback: bool = False) -> None:
    """Make the table afresh; `loopback`: with what pods need that are reached from there."""
    change = Transaction(TABLE)
    change.start_afresh("edgekube: pods")
    change.add_chain("postrouting", hook=Hook("nat", POSTROUTING, 100))
    rule = (
        load_source(),
        match_cidr(pod_cidr),
        load_destination(),
        match_cidr(cluster_cidr, equal=False),
        # Multicast is link-local business.
        load_destination(),
        match_cidr("224.0.0.0/4", equal=False),
        counter(),
        masquerade(),
    )
    change.add_rule("postrouting", *rule, comment="pods to the world")
    write_site_rules(change, IPV4_FAMILY, pod_cidr=pod_cidr, service_cidr=service_cidr)
    write_source_check(change, IPV4_FAMILY, cluster_cidr, service_cidr)
    if loopback:
        leaving = (load_source(), match_cidr(_LOOPBACK), match_local_destination(equal=False))
        change.add_rule("postrouting", *leaving, counter(), masquerade(), comment="this node to hostPorts")
        change.add_chain("guard", hook=Hook("filter", PREROUTING, _RAW))
        foreign = (load_destination(), match_cidr(_LOOPBACK), match_input_interface("lo", equal=False))
        change.add_rule("guard", *foreign, counter(), drop(), comment="127.0.0.0/8 is this node's alone")
    with NetfilterSocket() as netlink:
        change.commit(netlink)


def ensure(pod_cidr: str, cluster_cidr: str, service_cidr: str, *, loopback: bool = False) -> None:
    """Make the table if it is not whole: another program may have flushed it."""
    wanted = 1 + SITE_RULES + count_source_check(cluster_cidr, service_cidr) + (2 if loopback else 0)
    with NetfilterSocket() as netlink:
        if count_rules(netlink, TABLE) == wanted:
            return
    program(pod_cidr, cluster_cidr, service_cidr, loopback=loopback)


def clear() -> None:
    """Remove the table, if it is there."""
    change = Transaction(TABLE)
    change.add_table()
    change.delete_table()
    with NetfilterSocket() as netlink:
        change.commit(netlink)
