"""Drops packets that spoof the address of a pod or Service, before other rules process them.

A source address is spoofed if no route to it uses the interface on which the packet arrived. A pod may use
only its own address. Packets from a LAN or from VXLAN may not use the address of a Service or of a pod on
this node.

The kernel's own check (rp_filter) is not enough. It does not support IPv6, and some distributions set it to
"loose" on all interfaces.
"""

from edgekube.host.network.nftables import expressions as nft
from edgekube.host.network.nftables.families import AddressFamily
from edgekube.host.network.nftables.transaction import PREROUTING, Hook, Transaction
from edgekube.host.network.vxlan import DEVICE

_RAW = -300
_POD_INTERFACES = "ek*"
"""The name pattern of the pod network's interfaces."""


def write_source_check(change: Transaction, family: AddressFamily, *cidrs: str) -> None:
    """Add the chain `forged`, which drops packets with spoofed source addresses or for the loopback.

    Args:
        change: The transaction to add the chain to.
        cidrs: The cluster CIDR and the Service CIDR. Empty strings are ignored.
    """
    change.add_chain("forged", hook=Hook("filter", PREROUTING, _RAW))
    forged = nft.match_forged_source()
    refuse = (nft.counter(), nft.drop())
    # VXLAN is exempt, because routes can be asymmetric until all nodes have updated them.
    pods = (nft.match_input_interface(_POD_INTERFACES), nft.match_input_interface(DEVICE, equal=False))
    change.add_rule("forged", *pods, forged, *refuse, comment="pod with a spoofed source address")
    # The kernel accepts such packets if the owner or kube-proxy has set route_localnet for all interfaces.
    to_loopback = (family.destination(nft.FIRST), nft.match_cidr(family.loopback))
    change.add_rule(
        "forged",
        nft.match_input_interface(_POD_INTERFACES),
        *to_loopback,
        *refuse,
        comment="pod to a loopback address",
    )
    routed_to_local_pod = (nft.match_route_back(_POD_INTERFACES), nft.match_route_back(DEVICE, equal=False))
    for cidr in filter(None, cidrs):
        claimed = (family.source(nft.FIRST), nft.match_cidr(cidr))
        change.add_rule(
            "forged",
            *claimed,
            forged,
            *routed_to_local_pod,
            *refuse,
            comment="spoofed pod or service address",
        )


def count_source_check(*cidrs: str) -> int:
    """Return the number of nftables rules in the chain `forged` for these CIDRs."""
    return 2 + len(tuple(filter(None, cidrs)))
