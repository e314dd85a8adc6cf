"""Masquerades IPv4 and IPv6 traffic from pods to addresses outside the cluster.

The node can also reach a pod's hostPorts at 127.0.0.0/8. This requires route_localnet on the pod's interface,
which would let the pod reach any program that listens on the node's 127.0.0.1 (CVE-2020-8558). The `guard`
chain blocks that traffic.
"""

from edgekube.host.network.netlink.messages import NetfilterSocket
from edgekube.host.network.nftables.expressions import (
    FIRST,
    counter,
    drop,
    masquerade,
    match_cidr,
    match_input_interface,
    match_local_destination,
)
from edgekube.host.network.nftables.families import AddressFamily, family_of
from edgekube.host.network.nftables.site_rules import SITE_RULES, write_site_rules
from edgekube.host.network.nftables.source_check import count_source_check, write_source_check
from edgekube.host.network.nftables.transaction import POSTROUTING, PREROUTING, Hook, Transaction, count_rules

TABLE = "edgekube-pods"
_LINK_SCOPE_CIDRS = {"ip": ("224.0.0.0/4",), "ip6": ("ff00::/8", "fe80::/16")}
"""Multicast and link-local destinations, which are not masqueraded, by the name of the address family."""
_RAW = -300


def program(pod_cidr: str, cluster_cidr: str, service_cidr: str, *, loopback: bool = False) -> None:
    """Replace the nftables table that masquerades pod traffic for one address family.

    Args:
        pod_cidr: The CIDR of this node's pods. It selects the address family.
        cluster_cidr: The CIDR of all pods in the same family.
        service_cidr: The CIDR of Services in the same family, or "" if there is none.
        loopback: Add the rules that let the node reach hostPorts at 127.0.0.0/8. This is for IPv4 only.
    """
    family = family_of(pod_cidr)
    source = family.source(FIRST)
    destination = family.destination(FIRST)
    change = Transaction(TABLE, family=family.number)
    change.recreate_table("edgekube: pods")
    change.add_chain("postrouting", hook=Hook("nat", POSTROUTING, 100))
    excluded = (cluster_cidr, *_LINK_SCOPE_CIDRS[family.name])
    to_outside = [destination + match_cidr(cidr, equal=False) for cidr in excluded]
    change.add_rule(
        "postrouting",
        source,
        match_cidr(pod_cidr),
        *to_outside,
        counter(),
        masquerade(),
        comment="pods to outside the cluster",
    )
    write_site_rules(change, family, pod_cidr=pod_cidr, service_cidr=service_cidr)
    write_source_check(change, family, cluster_cidr, service_cidr)
    if loopback:
        leaving = (source, match_cidr(family.loopback), match_local_destination(equal=False))
        change.add_rule("postrouting", *leaving, counter(), masquerade(), comment="this node to hostPorts")
        change.add_chain("guard", hook=Hook("filter", PREROUTING, _RAW))
        foreign = (destination, match_cidr(family.loopback), match_input_interface("lo", equal=False))
        change.add_rule("guard", *foreign, counter(), drop(), comment="only this node may reach 127.0.0.0/8")
    with NetfilterSocket() as netlink:
        change.commit(netlink)


def ensure(pod_cidr: str, cluster_cidr: str, service_cidr: str, *, loopback: bool = False) -> None:
    """Recreate the nftables table that masquerades pod traffic if any of its rules are missing.

    Another program may have flushed the table.

    Args:
        pod_cidr: The CIDR of this node's pods. It selects the address family.
        cluster_cidr: The CIDR of all pods in the same family.
        service_cidr: The CIDR of Services in the same family, or "" if there is none.
        loopback: Whether to include the rules that let the node reach hostPorts at 127.0.0.0/8.
    """
    expected_rules = 1 + SITE_RULES + count_source_check(cluster_cidr, service_cidr) + (2 if loopback else 0)
    with NetfilterSocket() as netlink:
        if count_rules(netlink, TABLE, family=family_of(pod_cidr).number) == expected_rules:
            return
    program(pod_cidr, cluster_cidr, service_cidr, loopback=loopback)


def clear(family: AddressFamily) -> None:
    """Remove the masquerading table of one IP family, if it exists."""
    change = Transaction(TABLE, family=family.number)
    change.discard_table()
    with NetfilterSocket() as netlink:
        change.commit(netlink)
