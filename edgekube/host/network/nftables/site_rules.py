"""Restricts traffic from the WireGuard tunnel, so that it reaches only this node's pods.

The tunnel connects nodes in different locations. Its traffic cannot reach the node itself or the node's LAN.
"""

from edgekube.host.network.nftables import expressions as nft
from edgekube.host.network.nftables.families import AddressFamily
from edgekube.host.network.nftables.service_chains import MASQUERADE_MARK
from edgekube.host.network.nftables.transaction import INPUT, POSTROUTING, PREROUTING, Hook, Transaction
from edgekube.host.network.peer_routes import gateway_of
from edgekube.host.network.wireguard.base import DEVICE

SITE_RULES = 5
"""The number of rules that `write_site_rules` writes."""
_RAW = -300
_BEFORE_MASQUERADING = 99


def write_site_rules(change: Transaction, family: AddressFamily, *, pod_cidr: str, service_cidr: str) -> None:
    """Add the nftables chains that filter and translate the traffic of the WireGuard tunnel.

    The tunnel connects pods on nodes in different locations.

    Args:
        change: A transaction for the table `edgekube-pods`.
        pod_cidr: This node's pod CIDR in `family`.
        service_cidr: The Service CIDR in `family`, or "" if there is none.
    """
    arrived = nft.match_input_interface(DEVICE)
    refuse = (nft.counter(), nft.drop())
    change.add_chain("from-sites", hook=Hook("filter", PREROUTING, _RAW))
    elsewhere = (family.destination(nft.FIRST), nft.match_cidr(pod_cidr, equal=False))
    change.add_rule("from-sites", arrived, *elsewhere, *refuse, comment="not for a pod of this node")
    change.add_chain("from-sites-input", hook=Hook("filter", INPUT, 0))
    change.add_rule("from-sites-input", arrived, nft.established(), nft.accept())
    change.add_rule("from-sites-input", arrived, *refuse, comment="for the node itself")
    # Use SNAT for the traffic that Services masquerade. The kernel would terminate a masqueraded flow when
    # its route moves from the trap interface to the tunnel.
    change.add_chain("to-sites", hook=Hook("nat", POSTROUTING, _BEFORE_MASQUERADING))
    leaving = nft.match_output_interface(f"{DEVICE}*")
    snat = nft.snat(family.number, gateway_of(pod_cidr))
    change.add_rule(
        "to-sites",
        leaving,
        nft.match_mark(MASQUERADE_MARK),
        snat,
        comment="marked for masquerading, such as node ports",
    )
    outside = (family.source(nft.FIRST), nft.match_cidr(pod_cidr, equal=False))
    service = (family.original_destination, nft.match_cidr(service_cidr or pod_cidr))
    change.add_rule(
        "to-sites", leaving, *outside, *service, snat, comment="to services from outside the cluster"
    )
