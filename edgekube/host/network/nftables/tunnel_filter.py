"""Allows only the cluster's nodes to send VXLAN packets into the pod network.

VXLAN has no authentication. Without this filter, any host that can reach the UDP port could send packets that
appear to come from a pod on another node.

An attacker who spoofs a node's address can still do that. On a LAN with untrusted hosts, protect the port
with a firewall or connect the nodes through a VPN.
"""

from collections.abc import Collection
from contextlib import suppress

from edgekube.host.network.netlink.messages import NetfilterSocket, NetlinkError
from edgekube.host.network.nftables import expressions as nft
from edgekube.host.network.nftables.families import family_of
from edgekube.host.network.nftables.transaction import (
    FORWARD,
    IPV4,
    IPV6,
    PREROUTING,
    Hook,
    Transaction,
    is_in_effect,
)
from edgekube.host.network.vxlan import PORT, VNI

TABLE = "edgekube-vxlan"
NODES = "nodes"
_RAW = -300


def program(nodes: Collection[str]) -> None:
    """Accept VXLAN packets only from the addresses in `nodes`, which share one IP family.

    An empty collection removes the filter.
    """
    node_family = family_of(next(iter(nodes))).number if nodes else 0
    with NetfilterSocket() as netlink:
        for number in (IPV4, IPV6):
            change = Transaction(TABLE, family=number)
            change.discard_table()
            if number == node_family:
                _write(change, nodes)
                change.commit(netlink)
            else:
                # A kernel that does not support this family has nothing to remove.
                with suppress(NetlinkError):
                    change.commit(netlink)


def ensure(nodes: Collection[str]) -> None:
    """Recreate the nftables rules that accept VXLAN packets only from the given nodes.

    Nothing is changed unless rules or nodes are missing, for example because another program flushed them.
    """
    if nodes:
        expected = Transaction(TABLE, family=family_of(next(iter(nodes))).number)
        _write(expected, nodes)
        with NetfilterSocket() as netlink:
            if is_in_effect(netlink, expected):
                return
        program(nodes)


def _write(change: Transaction, nodes: Collection[str]) -> None:
    family = family_of(next(iter(nodes)))
    change.add_table("edgekube: tunnels")
    change.add_set(NODES, [family.field])
    change.add_elements(NODES, [family.pack(address) for address in nodes])
    change.add_chain("prerouting", hook=Hook("filter", PREROUTING, _RAW))
    tunnel = (nft.match_local_destination(), nft.match_vxlan(PORT, VNI))
    not_a_node = (family.source(nft.FIRST), nft.lookup(NODES, inverted=True))
    change.add_rule(
        "prerouting", *tunnel, *not_a_node, nft.counter(), nft.drop(), comment="VXLAN from an unknown host"
    )
    # A pod's VXLAN packets would be masqueraded and appear to come from this node. The check runs after DNAT,
    # because a Service can also lead to the VXLAN port.
    change.add_chain("forward", hook=Hook("filter", FORWARD, _RAW))
    change.add_rule(
        "forward",
        nft.match_vxlan(PORT, VNI),
        *not_a_node,
        nft.counter(),
        nft.drop(),
        comment="VXLAN from a pod",
    )
