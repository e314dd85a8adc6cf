"""Implements `HostFirewall` for nftables, iptables-nft and legacy iptables."""

import asyncio
import errno
from collections.abc import Sequence
from contextlib import suppress

from edgekube.host.network.base import NetworkError, Transport
from edgekube.host.network.firewall import legacy_iptables
from edgekube.host.network.foreign_rules import CLUSTER_MARK, OWN_COMMENT, Chain, ClusterTraffic, RuleChange
from edgekube.host.network.netlink.messages import NetfilterSocket, NetlinkError, ignoring
from edgekube.host.network.nftables import expressions as nft
from edgekube.host.network.nftables import foreign
from edgekube.host.network.nftables.families import FAMILIES, AddressFamily, cidr_of
from edgekube.host.network.nftables.service_chains import MASQUERADE_MARK
from edgekube.host.network.nftables.table import read_generation
from edgekube.host.network.nftables.transaction import (
    FORWARD,
    INPUT,
    OUTPUT,
    PORT,
    PROTOCOL,
    SOCKET_BUFFER_BYTES,
    Hook,
    Transaction,
    is_in_effect,
)

TABLE = "edgekube-firewall"
_PRIORITY = -90
"""The chains run after DNAT (-100) and before the filter chains of other programs (usually 0)."""
_INTERFACES = "ek*"
_NODES = "nodes"
_CLUSTER_PORTS = "cluster-ports"
_INGRESS_PORTS = "ingress-ports"


class LinuxFirewall:
    """The firewall rules of other programs in this process's network namespace."""

    def __init__(self) -> None:
        self._generation = -1
        """The version of the nftables ruleset from which `_chains` was read."""
        self._chains: Sequence[Chain] = ()
        self._marked: ClusterTraffic | None = None
        self._marked_generation = -1

    async def chains(self) -> Sequence[Chain]:
        """Return the chains of other programs that handle IP packets."""
        try:
            found = list(await asyncio.to_thread(self._read_nftables))
            for family in FAMILIES:
                found += await legacy_iptables.read(family.name)
        except OSError as error:
            raise NetworkError(f"cannot read the firewall's rules: {error}") from error
        return found

    async def mark(self, traffic: ClusterTraffic | None) -> None:
        """Set `CLUSTER_MARK` on this traffic from now on. None stops marking."""
        if (traffic, self._generation) != (self._marked, self._marked_generation):
            await asyncio.to_thread(_write_marks, traffic, is_changed=traffic != self._marked)
            self._marked = traffic
            self._marked_generation = self._generation

    async def apply(self, change: RuleChange) -> None:
        """Insert or delete edgekube's rule. Do nothing if nftables has changed since `chains` was called."""
        try:
            if change.chain.legacy:
                await legacy_iptables.apply(change)
            else:
                await asyncio.to_thread(self._apply_nftables, change)
        except OSError as error:
            raise NetworkError(f"cannot change the firewall's rules: {error}") from error

    async def clear(self) -> None:
        """Remove edgekube's rules from the firewall, and stop marking."""
        for _ in range(sum(len(chain.own_rules) for chain in await self.chains())):
            # Each deletion changes the ruleset, so the chains must be read again.
            for chain in [chain for chain in await self.chains() if chain.own_rules][:1]:
                await self.apply(RuleChange(chain=chain, handle=chain.own_rules[0].handle, delete=True))
        await self.mark(None)

    def _read_nftables(self) -> Sequence[Chain]:
        with NetfilterSocket(buffer=SOCKET_BUFFER_BYTES) as netlink:
            generation = read_generation(netlink)
            if generation != self._generation:
                self._chains = foreign.read(netlink)
                self._generation = generation
        return self._chains

    def _apply_nftables(self, change: RuleChange) -> None:
        chain = change.chain
        family = next(family for family in FAMILIES if family.name == chain.family)
        # If another program has replaced its table, the handle may now identify a different rule.
        batch = Transaction(chain.table, family=family.number, generation=self._generation)
        if change.delete:
            batch.delete_rule(chain.name, change.handle)
        else:
            rule = (nft.match_mark_like_iptables(CLUSTER_MARK), nft.counter(), nft.accept())
            batch.add_rule(chain.name, *rule, comment=OWN_COMMENT, before=change.handle)
        with NetfilterSocket() as netlink, ignoring(errno.ERESTART):
            batch.commit(netlink)


def _write_marks(traffic: ClusterTraffic | None, *, is_changed: bool) -> None:
    """Write the tables that mark traffic if `is_changed` is true or if they have lost rules or elements."""
    with NetfilterSocket(buffer=SOCKET_BUFFER_BYTES) as netlink:
        for family in FAMILIES:
            table = plan_table(traffic, family)
            expected = sum(step.is_rule for step in table.steps)
            # A kernel that does not support this family has nothing to remove.
            with suppress(*(() if expected else (NetlinkError,))):
                if (is_changed and expected) or not is_in_effect(netlink, table):
                    table.commit(netlink)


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
