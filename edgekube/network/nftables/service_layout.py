"""
How Services are expressed in nftables: a table in each family, a map from frontend to chain, a chain per frontend.

Pure: these functions only write messages into a Transaction. `nft list table ip edgekube` shows:
`services` (address . protocol . port : goto chain), `own-addresses` (the same of addresses that only count
while they are this node's), `node-ports`, `loopback-ports` (those of them
that answer on 127.0.0.0/8, for the node itself), `refused…` (no backends),
`hairpin` (pods that reach themselves through a service); see `chains` and `endpoints` for the rest.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from ipaddress import ip_address, ip_network

from edgekube.network.base import ANY_ADDRESSES, ForwardingRule, Frontend, Transport
from edgekube.network.nftables import expressions as nft
from edgekube.network.nftables.endpoint_map import add_endpoint_map
from edgekube.network.nftables.families import IPV4_FAMILY, IPV6_FAMILY, AddressFamily
from edgekube.network.nftables.packet_log import log_statement
from edgekube.network.nftables.service_chains import MASQUERADE_MARK, chain_of, has_chain
from edgekube.network.nftables.transaction import (
    FORWARD,
    INPUT,
    OUTPUT,
    PORT,
    POSTROUTING,
    PREROUTING,
    PROTOCOL,
    Hook,
    Transaction,
)

SERVICES = "services"
OWN_ADDRESSES = "own-addresses"
NODE_PORTS = "node-ports"
LOOPBACK_PORTS = "loopback-ports"
REFUSED = "refused"
REFUSED_PORTS = "refused-node-ports"
HAIRPIN = "hairpin"
WATCHED = "watched"
WATCHED_PORTS = "watched-node-ports"
"""Sets of the frontends whose next connection the agent wants to hear of."""


@dataclass(frozen=True, slots=True)
class FamilyCidrs:
    """Service and cluster CIDR of one IP family; "" where the cluster lacks it."""

    family: AddressFamily
    service_cidr: str = ""
    cluster_cidr: str = ""
    """All pods'."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterCidrs:
    """Service and cluster CIDRs of IPv4 and, in a dual-stack cluster, IPv6."""

    service_cidr: str
    cluster_cidr: str
    service_cidr6: str = ""
    cluster_cidr6: str = ""

    @property
    def parts(self) -> tuple[FamilyCidrs, FamilyCidrs]:
        """By family, IPv4 first."""
        return (
            FamilyCidrs(IPV4_FAMILY, self.service_cidr, self.cluster_cidr),
            FamilyCidrs(IPV6_FAMILY, self.service_cidr6, self.cluster_cidr6),
        )


def write_base_rules(
    change: Transaction, part: FamilyCidrs, *, sockets: bool = True, logs: bool = False
) -> None:
    """
    Write the base chains and maps, which do not depend on Services, into an empty table.

    `sockets`: the kernel can look for listening ones (see `write_socket_probe`); `logs`: somebody reads its packet log.
    """
    place = [part.family.field, PROTOCOL, PORT]
    change.add_verdict_map(SERVICES, place)
    change.add_verdict_map(OWN_ADDRESSES, place)
    change.add_verdict_map(NODE_PORTS, place[1:])
    change.add_verdict_map(LOOPBACK_PORTS, place[1:])
    change.add_set(REFUSED, place)
    change.add_set(REFUSED_PORTS, place[1:])
    change.add_set(WATCHED, place)
    change.add_set(WATCHED_PORTS, place[1:])
    change.add_set(HAIRPIN, place[:1] * 2)
    add_endpoint_map(change, part.family)
    change.add_chain("dispatch")
    change.add_chain("refuse")
    change.add_chain("prerouting", hook=Hook("nat", PREROUTING, -100))
    change.add_chain("output", hook=Hook("nat", OUTPUT, -100))
    change.add_chain("postrouting", hook=Hook("nat", POSTROUTING, 100))
    for name, hook in (("refuse-input", INPUT), ("refuse-forward", FORWARD), ("refuse-output", OUTPUT)):
        change.add_chain(name, hook=Hook("filter", hook, 0))
    if sockets:
        # The DNS address is this node's own, yet not for a program that listens on all addresses.
        no_service = (
            (part.family.destination(nft.FIRST), nft.match_cidr(part.service_cidr, equal=False))
            if part.service_cidr
            else ()
        )
        _write_listening(change, *no_service)
    if logs:
        change.add_rule("dispatch", _service(part.family), nft.lookup(WATCHED), log_statement())
        port = (_place(nft.FIRST), nft.lookup(WATCHED_PORTS), nft.match_local_destination())
        change.add_rule("dispatch", *port, log_statement())
    _write_dispatch(change, part.family)
    _write_postrouting(change, part)
    _write_refusals(change, part)


def _place(first: int) -> bytes:
    return nft.load_protocol(first) + nft.load_port(first + 1)


def _service(family: AddressFamily) -> bytes:
    """Load what a service is found by: address, protocol and port."""
    return family.destination(nft.FIRST) + _place(family.port_register)


def _write_listening(change: Transaction, *matches: bytes) -> None:
    """Leave to programs of this machine (sshd, API server, broker) what they listen on, whatever Services say."""
    words = (nft.match_local_destination(), nft.match_listening_socket(), nft.accept())
    change.add_rule("prerouting", *matches, *words, comment="a program of this node listens there")


def write_socket_probe(change: Transaction) -> None:
    """Write what a kernel refuses that cannot match sockets (module nft_socket), and take it away."""
    change.start_afresh()
    change.add_chain("prerouting", hook=Hook("nat", PREROUTING, -100))
    _write_listening(change)
    change.delete_table()


def write_log_probe(change: Transaction) -> None:
    """Write what a kernel refuses that cannot log packets (module nft_log), and take it away."""
    change.start_afresh()
    change.add_chain("dispatch")
    change.add_rule("dispatch", log_statement())
    change.delete_table()


def _write_dispatch(change: Transaction, family: AddressFamily) -> None:
    for chain in ("prerouting", "output"):
        change.add_rule(chain, nft.jump("dispatch"))
        change.add_rule(chain, nft.drop(), comment="met rules that were being changed: ask again")
    change.add_rule("dispatch", _service(family), nft.lookup(SERVICES, into=nft.VERDICT))
    own = (nft.match_local_destination(), _service(family), nft.lookup(OWN_ADDRESSES, into=nft.VERDICT))
    change.add_rule("dispatch", *own)
    # Services' node ports are not there, only pods' hostPorts: the way from 127.0.0.0/8 is open to pods that
    # have some (see `pods`). Nothing leads out of ::1, so this map is empty in ip6.
    loopback = (family.destination(nft.FIRST), nft.match_cidr(family.loopback))
    change.add_rule("dispatch", *loopback, _place(nft.FIRST), nft.lookup(LOOPBACK_PORTS, into=nft.VERDICT))
    local = (
        nft.match_local_destination(),
        family.destination(nft.FIRST),
        nft.match_cidr(family.loopback, equal=False),
    )
    change.add_rule("dispatch", *local, _place(nft.FIRST), nft.lookup(NODE_PORTS, into=nft.VERDICT))
    # Only who was sent to a service's chain and found no backend there goes on after the dispatch: a packet
    # under way in old rules while new ones come into force, for the kernel ends a deleted element with the
    # generation, not with its last reader. Untranslated it would be refused, one connection in 20,000.
    change.add_rule("dispatch", nft.accept(), comment="to no service")


def _write_postrouting(change: Transaction, part: FamilyCidrs) -> None:
    family = part.family
    masquerade = (nft.counter(), nft.masquerade())
    source = family.source(nft.FIRST)
    destination = family.destination(nft.FIRST)
    change.add_rule(
        "postrouting", nft.match_mark(MASQUERADE_MARK), *masquerade, comment="to node ports and the like"
    )
    if part.service_cidr:
        from_pods = (source, nft.match_cidr(part.cluster_cidr, equal=False)) if part.cluster_cidr else ()
        change.add_rule(
            "postrouting",
            family.original_destination,
            nft.match_cidr(part.service_cidr),
            *from_pods,
            # An address of the service range that this node itself answers was not translated.
            destination,
            nft.match_cidr(part.service_cidr, equal=False),
            *masquerade,
            comment="to services from outside the cluster",
        )
    pair = (source, family.destination(family.port_register), nft.lookup(HAIRPIN))
    change.add_rule("postrouting", *pair, *masquerade, comment="pods that reach themselves")


def _write_refusals(change: Transaction, part: FamilyCidrs) -> None:
    family = part.family
    # ICMP errors are rationed (one a second and peer); resets are not.
    change.add_rule("refuse", nft.match_protocol(Transport.TCP), nft.reject_with_tcp_reset())
    # What ends an SCTP association at once (RFC 9260, 10).
    change.add_rule("refuse", nft.match_protocol(Transport.SCTP), family.reject_protocol)
    change.add_rule("refuse", family.reject)
    refuse = (nft.counter(), nft.goto("refuse"))
    port = (nft.match_local_destination(), _place(nft.FIRST), nft.lookup(REFUSED_PORTS))
    change.add_rule("refuse-input", *port, *refuse, comment="no endpoints")
    for chain in ("refuse-forward", "refuse-output"):
        change.add_rule(chain, _service(family), nft.lookup(REFUSED), *refuse, comment="no endpoints")
        if part.service_cidr:
            range_ = (family.destination(nft.FIRST), nft.match_cidr(part.service_cidr))
            stray = (*range_, nft.match_local_destination(equal=False))
            change.add_rule(chain, *stray, *refuse, comment="no such service")


def elements(rules: Mapping[Frontend, ForwardingRule], family: AddressFamily) -> dict[tuple[str, bytes], str]:
    """Return what the maps and sets of the frame hold for `rules`: (map, key) to the chain, or "" in sets."""
    held: dict[tuple[str, bytes], str] = {}
    for frontend, forwarding in rules.items():
        address, transport, port = frontend
        place = nft.transport_key(transport) + nft.port_key(port)
        names = (NODE_PORTS, REFUSED_PORTS)
        if address not in ANY_ADDRESSES:
            names = (SERVICES, REFUSED)
            place = family.pack(address) + place
            if forwarding.own_address:
                # Without backends there is nothing to refuse: nothing listens at that port, or a program does.
                names = (OWN_ADDRESSES, "")
        if forwarding.watched:
            held[WATCHED_PORTS if frontend.is_node_port else WATCHED, place] = ""
        if has_chain(forwarding):
            held[names[0], place] = chain_of(frontend)
            if forwarding.loopback and frontend.is_node_port:
                held[LOOPBACK_PORTS, place] = chain_of(frontend)
        if names[1] and not forwarding.backends and not forwarding.drop_without_backends:
            held[names[1], place] = ""
    return held


def delete_elements(change: Transaction, gone: Iterable[tuple[str, bytes]]) -> None:
    """Delete from maps and sets."""
    for name, keys in _by_name(gone).items():
        change.delete_elements(name, keys)


def add_elements(change: Transaction, new: Mapping[tuple[str, bytes], str]) -> None:
    """Add to maps and sets."""
    for name, keys in _by_name(new).items():
        if name in {SERVICES, OWN_ADDRESSES, NODE_PORTS, LOOPBACK_PORTS}:
            change.add_verdicts(name, [(key, nft.goto_chain(new[name, key])) for key in keys])
        else:
            change.add_elements(name, keys)


def _by_name(items: Iterable[tuple[str, bytes]]) -> dict[str, list[bytes]]:
    grouped: dict[str, list[bytes]] = {}
    for name, key in items:
        grouped.setdefault(name, []).append(key)
    return grouped


def hairpin_addresses(forwardings: Collection[ForwardingRule], cluster_cidr: str) -> list[str]:
    """Return the addresses of this node's pods behind services, once for every time they are named."""
    if not cluster_cidr:
        return []
    network = ip_network(cluster_cidr)
    return [
        backend.address
        for forwarding in forwardings
        for backend in forwarding.all_backends
        # Not a node's own address: it talks to itself without NAT.
        if backend.local and ip_address(backend.address) in network
    ]
