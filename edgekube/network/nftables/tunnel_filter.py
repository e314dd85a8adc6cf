"""
Lets only nodes of the cluster send into the pod network by VXLAN, which knows no keys.

Else whoever reaches the UDP port, from other networks too, sends pods packets that seem to be from any pod of other nodes.
Who forges a node's own address still can: on a LAN with strangers the port needs a firewall, or the nodes a VPN.
"""

from collections.abc import Collection
from contextlib import suppress

from edgekube.network.netlink.messages import NetfilterSocket, NetlinkError
from edgekube.network.nftables import expressions as nft
from edgekube.network.nftables.families import family_of
from edgekube.network.nftables.transaction import (
    FORWARD,
    IPV4,
    IPV6,
    PREROUTING,
    Hook,
    Transaction,
    count_rules,
)
from edgekube.network.vxlan import PORT, VNI

TABLE = "edgekube-vxlan"
NODES = "nodes"
_RAW = -300
_RULES = 2


def program(nodes: Collection[str]) -> None:
    """Accept the tunnels' packets from these addresses alone, of one IP family; () removes the filter."""
    wanted = family_of(next(iter(nodes))).number if nodes else 0
    with NetfilterSocket() as netlink:
        for number in (IPV4, IPV6):
            change = Transaction(TABLE, family=number)
            change.discard_table()
            if number == wanted:
                _write(change, nodes)
                change.commit(netlink)
            else:
                # A kernel without that family has nothing to remove.
                with suppress(NetlinkError):
                    change.commit(netlink)


def ensure(nodes: Collection[str]) -> None:
    """Make the filter if another program flushed it."""
    if nodes:
        with NetfilterSocket() as netlink:
            if count_rules(netlink, TABLE, family=family_of(next(iter(nodes))).number) == _RULES:
                return
        program(nodes)


def _write(change: Transaction, nodes: Collection[str]) -> None:
    family = family_of(next(iter(nodes)))
    change.add_table("edgekube: tunnels")
    change.add_set(NODES, [family.field])
    change.add_elements(NODES, [family.pack(address) for address in nodes])
    change.add_chain("prerouting", hook=Hook("filter", PREROUTING, _RAW))
    tunnel = (nft.match_local_destination(), nft.match_vxlan(PORT, VNI))
    stranger = (family.source(nft.FIRST), nft.lookup(NODES, inverted=True))
    change.add_rule("prerouting", *tunnel, *stranger, nft.counter(), nft.drop(), comment="of no node")
    # What a pod sends is masqueraded, and would arrive as this node's own. After DNAT: a Service may lead there, too.
    change.add_chain("forward", hook=Hook("filter", FORWARD, _RAW))
    change.add_rule(
        "forward", nft.match_vxlan(PORT, VNI), *stranger, nft.counter(), nft.drop(), comment="of a pod"
    )
