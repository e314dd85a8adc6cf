"""Defines the base chains, maps and sets of the nftables table for Services.

Each IP family has one table. Its maps select the chain for each frontend, which is an IP address, protocol
and port at which clients connect to a Service. `nft list table ip edgekube` shows:

- `services` maps an address, protocol and port to a chain.
- `own-addresses` does the same for addresses that apply only while this node has them.
- `node-ports` maps a protocol and port to a chain.
- `loopback-ports` contains the ports that the node can also reach at 127.0.0.0/8.
- `refused` and `refused-node-ports` contain the frontends without backends.
- `hairpin` matches pods that reach themselves through a Service.

See `service_chains` and `endpoint_map` for the rest of the table. The functions in this module do no I/O.
They only add messages to a `Transaction`.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from ipaddress import ip_address, ip_network

from edgekube.host.network.base import ANY_ADDRESSES, ForwardingRule, Frontend, Transport
from edgekube.host.network.nftables import expressions as nft
from edgekube.host.network.nftables.endpoint_map import add_endpoint_map
from edgekube.host.network.nftables.families import IPV4_FAMILY, IPV6_FAMILY, AddressFamily
from edgekube.host.network.nftables.packet_log import log_statement
from edgekube.host.network.nftables.service_chains import MASQUERADE_MARK, chain_of, has_chain
from edgekube.host.network.nftables.transaction import (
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
"""The set of frontends whose new connections are reported to the agent."""
WATCHED_PORTS = "watched-node-ports"
"""The set of node ports whose new connections are reported to the agent."""


@dataclass(frozen=True, slots=True)
class FamilyCidrs:
    """The Service CIDR and cluster CIDR of one IP family. Both are "" if the family is not used."""

    family: AddressFamily
    service_cidr: str = ""
    cluster_cidr: str = ""
    """The CIDR that contains all pods of the cluster."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterCidrs:
    """The Service CIDRs and cluster CIDRs for IPv4 and, in a dual-stack cluster, for IPv6."""

    service_cidr: str
    cluster_cidr: str
    service_cidr6: str = ""
    cluster_cidr6: str = ""

    @property
    def parts(self) -> tuple[FamilyCidrs, FamilyCidrs]:
        """The Service CIDR and cluster CIDR of each IP family, with IPv4 first."""
        return (
            FamilyCidrs(IPV4_FAMILY, self.service_cidr, self.cluster_cidr),
            FamilyCidrs(IPV6_FAMILY, self.service_cidr6, self.cluster_cidr6),
        )


def write_base_rules(
    change: Transaction, cidrs: FamilyCidrs, *, sockets: bool = True, logs: bool = False
) -> None:
    """Write the chains and maps that all Services share into an empty nftables table.

    Args:
        change: The transaction to add them to.
        cidrs: The IP family of the table, and its CIDRs.
        sockets: Whether the kernel can match listening sockets, which requires the module nft_socket.
        logs: Whether to log new connections to the Service addresses that the agent watches. Set it only if a
            process reads the kernel's packet log.
    """
    key = [cidrs.family.field, PROTOCOL, PORT]
    change.add_verdict_map(SERVICES, key)
    change.add_verdict_map(OWN_ADDRESSES, key)
    change.add_verdict_map(NODE_PORTS, key[1:])
    change.add_verdict_map(LOOPBACK_PORTS, key[1:])
    change.add_set(REFUSED, key)
    change.add_set(REFUSED_PORTS, key[1:])
    change.add_set(WATCHED, key)
    change.add_set(WATCHED_PORTS, key[1:])
    change.add_set(HAIRPIN, key[:1] * 2)
    add_endpoint_map(change, cidrs.family)
    change.add_chain("dispatch")
    change.add_chain("refuse")
    change.add_chain("prerouting", hook=Hook("nat", PREROUTING, -100))
    change.add_chain("output", hook=Hook("nat", OUTPUT, -100))
    # Docker and podman publish their ports at priority -100, and the first translation wins.
    change.add_chain("node-dispatch")
    change.add_chain("node-prerouting", hook=Hook("nat", PREROUTING, -90))
    change.add_chain("node-output", hook=Hook("nat", OUTPUT, -90))
    change.add_chain("postrouting", hook=Hook("nat", POSTROUTING, 100))
    for name, hook in (("refuse-input", INPUT), ("refuse-forward", FORWARD), ("refuse-output", OUTPUT)):
        change.add_chain(name, hook=Hook("filter", hook, 0))
    if sockets:
        # The node has the cluster DNS address, but a program that listens on all addresses must not get its
        # traffic.
        no_service = (
            (cidrs.family.destination(nft.FIRST), nft.match_cidr(cidrs.service_cidr, equal=False))
            if cidrs.service_cidr
            else ()
        )
        _write_listening(change, "prerouting", *no_service)
        _write_listening(change, "node-prerouting")
        _write_listening(
            change, "refuse-input", _load_protocol_and_port(nft.FIRST), nft.lookup(REFUSED_PORTS)
        )
    if logs:
        change.add_rule("dispatch", _load_service_key(cidrs.family), nft.lookup(WATCHED), log_statement())
        port = (_load_protocol_and_port(nft.FIRST), nft.lookup(WATCHED_PORTS), nft.match_local_destination())
        change.add_rule("dispatch", *port, log_statement())
    _write_dispatch(change, cidrs.family)
    _write_postrouting(change, cidrs)
    _write_refusals(change, cidrs)


def _load_protocol_and_port(first: int) -> bytes:
    return nft.load_protocol(first) + nft.load_port(first + 1)


def _load_service_key(family: AddressFamily) -> bytes:
    """Load a packet's destination address, protocol and port as the key for a Service lookup."""
    return family.destination(nft.FIRST) + _load_protocol_and_port(family.port_register)


def _write_listening(change: Transaction, chain: str, *matches: bytes) -> None:
    """Write rules that stop Services from taking over ports on which a local program listens.

    The kernel cannot do this in the output hook, so the agent also removes the rules for such ports. These
    rules cover the time until the agent has found a new program.
    """
    expressions = (nft.match_local_destination(), nft.match_listening_socket(), nft.accept())
    change.add_rule(chain, *matches, *expressions, comment="a local program listens on this port")


def write_socket_probe(change: Transaction) -> None:
    """Write a temporary nftables table that tests whether the kernel has the module nft_socket.

    The kernel rejects the table if the module is missing.
    """
    change.recreate_table()
    change.add_chain("prerouting", hook=Hook("nat", PREROUTING, -100))
    _write_listening(change, "prerouting")
    change.delete_table()


def write_log_probe(change: Transaction) -> None:
    """Write a temporary nftables table that tests whether the kernel has the module nft_log.

    The kernel rejects the table if the module is missing.
    """
    change.recreate_table()
    change.add_chain("dispatch")
    change.add_rule("dispatch", log_statement())
    change.delete_table()


def _write_dispatch(change: Transaction, family: AddressFamily) -> None:
    for prefix in ("", "node-"):
        for chain in (f"{prefix}prerouting", f"{prefix}output"):
            change.add_rule(chain, nft.jump(f"{prefix}dispatch"))
            change.add_rule(chain, nft.drop(), comment="rules were being changed, the client will retry")
    change.add_rule("dispatch", _load_service_key(family), nft.lookup(SERVICES, into=nft.VERDICT))
    own = (
        nft.match_local_destination(),
        _load_service_key(family),
        nft.lookup(OWN_ADDRESSES, into=nft.VERDICT),
    )
    change.add_rule("node-dispatch", *own)
    # This map contains only hostPorts, not node ports, because only pods with hostPorts are reachable from
    # 127.0.0.0/8 (see `pod_masquerade`). Packets from ::1 cannot be routed, so the map is empty for IPv6.
    loopback = (family.destination(nft.FIRST), nft.match_cidr(family.loopback))
    change.add_rule(
        "node-dispatch",
        *loopback,
        _load_protocol_and_port(nft.FIRST),
        nft.lookup(LOOPBACK_PORTS, into=nft.VERDICT),
    )
    local = (
        nft.match_local_destination(),
        family.destination(nft.FIRST),
        nft.match_cidr(family.loopback, equal=False),
    )
    change.add_rule(
        "node-dispatch", *local, _load_protocol_and_port(nft.FIRST), nft.lookup(NODE_PORTS, into=nft.VERDICT)
    )
    # Accept all other traffic here. A packet then returns from `dispatch` only if it entered a Service's
    # chain and found no backend. That happens when it is in the old rules while new rules are committed,
    # because the kernel removes a deleted element at the generation change, without waiting for readers. Such
    # a packet is dropped so that the client retries. Otherwise, one connection in 20,000 would be refused.
    for chain in ("dispatch", "node-dispatch"):
        change.add_rule(chain, nft.accept(), comment="not a service")


def _write_postrouting(change: Transaction, cidrs: FamilyCidrs) -> None:
    family = cidrs.family
    masquerade = (nft.counter(), nft.masquerade())
    source = family.source(nft.FIRST)
    destination = family.destination(nft.FIRST)
    change.add_rule(
        "postrouting",
        nft.match_mark(MASQUERADE_MARK),
        *masquerade,
        comment="marked for masquerading, such as node ports",
    )
    if cidrs.service_cidr:
        from_pods = (source, nft.match_cidr(cidrs.cluster_cidr, equal=False)) if cidrs.cluster_cidr else ()
        change.add_rule(
            "postrouting",
            family.original_destination,
            nft.match_cidr(cidrs.service_cidr),
            *from_pods,
            # Skip addresses in the Service CIDR that this node serves itself. They were not translated.
            destination,
            nft.match_cidr(cidrs.service_cidr, equal=False),
            *masquerade,
            comment="to services from outside the cluster",
        )
    pair = (source, family.destination(family.port_register), nft.lookup(HAIRPIN))
    change.add_rule("postrouting", *pair, *masquerade, comment="pods that reach themselves")


def _write_refusals(change: Transaction, cidrs: FamilyCidrs) -> None:
    family = cidrs.family
    # ICMP errors are rate-limited to one per second and peer, but TCP resets are not.
    change.add_rule("refuse", nft.match_protocol(Transport.TCP), nft.reject_with_tcp_reset())
    # "Protocol unreachable" aborts an SCTP association immediately (RFC 9260, section 10).
    change.add_rule("refuse", nft.match_protocol(Transport.SCTP), family.reject_protocol)
    change.add_rule("refuse", family.reject)
    refuse = (nft.counter(), nft.goto("refuse"))
    port = (nft.match_local_destination(), _load_protocol_and_port(nft.FIRST), nft.lookup(REFUSED_PORTS))
    change.add_rule("refuse-input", *port, *refuse, comment="no endpoints")
    for chain in ("refuse-forward", "refuse-output"):
        change.add_rule(
            chain, _load_service_key(family), nft.lookup(REFUSED), *refuse, comment="no endpoints"
        )
        if cidrs.service_cidr:
            range_ = (family.destination(nft.FIRST), nft.match_cidr(cidrs.service_cidr))
            unknown_service = (*range_, nft.match_local_destination(equal=False))
            change.add_rule(chain, *unknown_service, *refuse, comment="no such service")


def elements(rules: Mapping[Frontend, ForwardingRule], family: AddressFamily) -> dict[tuple[str, bytes], str]:
    """Return the nftables map and set elements that the given Service forwarding rules need.

    Returns:
        A dictionary from (map or set name, packed key) to the target chain. The value is "" for a set.
    """
    entries: dict[tuple[str, bytes], str] = {}
    for frontend, forwarding in rules.items():
        address, transport, port = frontend
        key = nft.transport_key(transport) + nft.port_key(port)
        names = (NODE_PORTS, REFUSED_PORTS)
        if address not in ANY_ADDRESSES:
            names = (SERVICES, REFUSED)
            key = family.pack(address) + key
        if forwarding.own_address:
            # Do not reject connections if there are no backends, because a local program may listen on the
            # port.
            names = (NODE_PORTS if frontend.is_node_port else OWN_ADDRESSES, "")
        if forwarding.watched:
            entries[WATCHED_PORTS if frontend.is_node_port else WATCHED, key] = ""
        if has_chain(forwarding):
            entries[names[0], key] = chain_of(frontend)
            if forwarding.loopback and frontend.is_node_port:
                entries[LOOPBACK_PORTS, key] = chain_of(frontend)
        if names[1] and not forwarding.backends and not forwarding.drop_without_backends:
            entries[names[1], key] = ""
    return entries


def delete_elements(change: Transaction, removed: Iterable[tuple[str, bytes]]) -> None:
    """Add the deletion of set and map elements to an nftables transaction.

    Each element is given as (map or set name, packed key).
    """
    for name, keys in _by_name(removed).items():
        change.delete_elements(name, keys)


def add_elements(change: Transaction, new: Mapping[tuple[str, bytes], str]) -> None:
    """Add the insertion of set and map elements to an nftables transaction.

    Args:
        new: The elements, as returned by `elements`. Each key is a set or map name and a packed key. For a
            verdict map, the value is the name of the target chain.
    """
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
    """Return the IP addresses of this node's pods that are Service backends.

    An address is repeated each time that a Service forwarding rule lists it.
    """
    if not cluster_cidr:
        return []
    network = ip_network(cluster_cidr)
    return [
        backend.address
        for forwarding in forwardings
        for backend in forwarding.all_backends
        # Skip the node's own addresses, because the node reaches itself without NAT.
        if backend.local and ip_address(backend.address) in network
    ]
