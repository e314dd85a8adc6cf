"""Writes the nftables table that marks cluster traffic, so that one rule of a firewall can accept it."""

from edgekube.host.network.base import Transport
from edgekube.host.network.foreign_rules import CLUSTER_MARK, ClusterTraffic
from edgekube.host.network.nftables import expressions as nft
from edgekube.host.network.nftables.families import AddressFamily, cidr_of
from edgekube.host.network.nftables.service_chains import MASQUERADE_MARK
from edgekube.host.network.nftables.transaction import (
    FORWARD,
    INPUT,
    OUTPUT,
    PORT,
    PROTOCOL,
    Hook,
    Transaction,
)

TABLE = "edgekube-firewall"
_PRIORITY = -90
"""The chains run after DNAT (-100) and before the filter chains of other programs (usually 0)."""
_INTERFACES = "ek*"
_NODES = "nodes"
_CLUSTER_PORTS = "cluster-ports"
_INGRESS_PORTS = "ingress-ports"


def plan_table(traffic: ClusterTraffic | None, family: AddressFamily) -> Transaction:
    """Return the transaction that replaces the table of one IP family, or removes it if it is not needed."""
    change = Transaction(TABLE, family=family.number)
    change.discard_table()
    cidr = cidr_of(traffic.cluster_cidrs, family) if traffic else ""
    if traffic is None or not cidr:
        return change
    change.add_table("edgekube: marks cluster traffic for the host's firewall")
    change.add_set(_NODES, [family.field])
    change.add_elements(_NODES, {family.pack(address) for address in traffic.nodes if address in family})
    for name, ports in (
        (_CLUSTER_PORTS, traffic.cluster_ports),
        (_INGRESS_PORTS, [(Transport.TCP, port) for port in traffic.ingress_ports]),
    ):
        change.add_set(name, [PROTOCOL, PORT])
        change.add_elements(name, [nft.transport_key(kind) + nft.port_key(port) for kind, port in ports])
    source = family.source(nft.FIRST)
    destination = family.destination(nft.FIRST)
    port = nft.load_protocol(nft.FIRST) + nft.load_port(nft.FIRST + 1)
    between_nodes = nft.lookup(_NODES) + port + nft.lookup(_CLUSTER_PORTS)
    from_pods = {"from pods": nft.match_input_interface(_INTERFACES)}
    to_pods = {"to pods": destination + nft.match_cidr(cidr)}
    to_services = {"to Services": nft.match_mark(MASQUERADE_MARK)}
    forwarded = from_pods | to_pods | to_services | {"replies": nft.established()}
    incoming = from_pods | to_services | {"from nodes": source + between_nodes}
    incoming["to the ingress"] = port + nft.lookup(_INGRESS_PORTS)
    outgoing = to_pods | {"to nodes": destination + between_nodes}
    outgoing["to pod interfaces"] = nft.match_output_interface(_INTERFACES)
    for chain, hook, rules in (
        ("forward", FORWARD, forwarded),
        ("input", INPUT, incoming),
        ("output", OUTPUT, outgoing),
    ):
        change.add_chain(chain, hook=Hook("filter", hook, _PRIORITY))
        for comment, match in rules.items():
            change.add_rule(chain, match, nft.set_mark(CLUSTER_MARK), nft.accept(), comment=comment)
    return change
