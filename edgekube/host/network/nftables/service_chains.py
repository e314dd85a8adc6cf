"""Writes the nftables chains that choose a backend for each Service frontend.

A frontend is an IP address, protocol and port that clients connect to. Each frontend has a chain with a rule
that picks a backend from the map `endpoints`. With session affinity, each backend also has its own chain and
a set of client addresses. If pods and the node use different backends than external clients, the frontend has
a second chain named `inside-...`.
"""

from collections.abc import Sequence

from edgekube.host.network.base import ANY_ADDRESSES, Backend, ForwardingRule, Frontend, Transport
from edgekube.host.network.nftables import expressions as nft
from edgekube.host.network.nftables.endpoint_map import ENDPOINTS, EndpointMap
from edgekube.host.network.nftables.families import AddressFamily
from edgekube.host.network.nftables.transaction import ANONYMOUS_SET, Transaction

MASQUERADE_MARK = 0x4000
"""The packet mark that requests masquerading. kube-proxy uses the same bit."""
_AFFINITY_SIZE = 65536
"""The maximum number of clients that session affinity remembers for each endpoint."""


def chain_of(frontend: Frontend) -> str:
    """Return the name of the nftables chain for a Service address, protocol and port.

    Colons are replaced, because nft(8) cannot parse them.
    """
    address, transport, port = frontend
    if address in ANY_ADDRESSES:
        return f"node-port-{_NAMES[transport]}/{port}"
    return f"service-{address.replace(':', '_')}/{_NAMES[transport]}/{port}"


_NAMES = {transport: transport.name.lower() for transport in Transport}


def internal_chain_of(chain: str) -> str:
    """Return the name of a Service's chain for connections from pods and from this node."""
    return f"inside-{chain}"


def endpoint_chain_of(chain: str, backend: Backend) -> str:
    """Return the name of the nftables chain for one Service backend with session affinity.

    The set of that backend's client addresses has the same name.
    """
    return f"endpoint-{chain}-{backend.address.replace(':', '_')}/{backend.port}"


def has_chain(forwarding: ForwardingRule) -> bool:
    """Return whether a Service address and port needs its own nftables chain.

    No chain is needed if all connections are simply rejected.
    """
    return bool(
        forwarding.backends
        or forwarding.internal_backends
        or forwarding.source_ranges
        or forwarding.drop_without_backends
        or forwarding.passes
    )


BackendsByChain = dict[str, tuple[Backend, ...]]


def _backends_by_chain(chain: str, forwarding: ForwardingRule | None) -> BackendsByChain:
    """Return the nftables chains of one Service address and port, each with its backends."""
    if forwarding is None or not has_chain(forwarding):
        return {}
    if forwarding.internal_backends:
        return {chain: forwarding.backends, internal_chain_of(chain): forwarding.internal_backends}
    return {chain: forwarding.backends}


def _endpoints(chain: str, forwarding: ForwardingRule | None) -> dict[str, tuple[Backend, int]]:
    """Return the nftables chains that session affinity needs, one for each Service backend.

    The result maps each chain name to its backend and the affinity timeout in seconds.
    """
    if forwarding is None or not forwarding.affinity_seconds:
        return {}
    return {
        endpoint_chain_of(name, backend): (backend._replace(local=False), forwarding.affinity_seconds)
        for name, backends in _backends_by_chain(chain, forwarding).items()
        for backend in backends
    }


def rule_count(forwarding: ForwardingRule) -> int:
    """Return how many nftables rules the chains of one Service address and port contain."""
    if not has_chain(forwarding):
        return 0
    count = (forwarding.source_ranges != ()) + (2 if forwarding.internal_backends else 0)
    for backends in (forwarding.backends, forwarding.internal_backends):
        if backends:
            count += 1 + (2 * len(backends) if forwarding.affinity_seconds else 0)
    return count + (forwarding.masquerade if forwarding.backends else 1)


def _rule_inputs(forwarding: ForwardingRule) -> tuple[object, ...]:
    """Return the values that the nftables rules of one Service address and port depend on.

    Without session affinity, the backends are stored in the `endpoints` map, so only their count matters.
    """
    rule = forwarding
    backends = (
        (rule.backends, rule.internal_backends)
        if rule.affinity_seconds
        else (len(rule.backends), len(rule.internal_backends))
    )
    return (
        rule.name,
        rule.affinity_seconds,
        rule.masquerade,
        rule.source_ranges,
        rule.drop_without_backends,
        rule.random,
        backends,
    )


class ServiceChains:
    """Writes the nftables chain of each Service address and port.

    It also adds the Service's backends to the nftables map `endpoints`.
    """

    def __init__(self, family: AddressFamily, cluster_cidr: str) -> None:
        self.endpoints = EndpointMap(family)
        self._family = family
        self._source = family.source(nft.FIRST)
        pods = nft.match_cidr(cluster_cidr) if cluster_cidr else nft.cmp(family.unspecified)
        self._from_pods = self._source + pods
        self._to_endpoint = nft.lookup(ENDPOINTS, into=nft.FIRST) + nft.counter() + family.dnat

    def write(
        self, change: Transaction, frontend: Frontend, old: ForwardingRule | None, new: ForwardingRule | None
    ) -> None:
        """Add the changes for one Service address and port to an nftables transaction.

        Only its chains are changed, not the nftables maps that direct packets to these chains.

        Args:
            change: The transaction to add the changes to.
            old: How the kernel currently forwards this address and port, or None if they are new.
            new: How they should be forwarded, or None to remove the chains.
        """
        chain = chain_of(frontend)
        old_chains = _backends_by_chain(chain, old)
        new_chains = _backends_by_chain(chain, new)
        starts = self._update_endpoint_map(old_chains, new_chains, old=old, new=new)
        if old is not None and new is not None and _rule_inputs(old) == _rule_inputs(new):
            return
        for name in old_chains:
            change.flush_chain(name)
        for name in new_chains:
            if name not in old_chains:
                change.add_chain(name)
        if (old is not None and old.affinity_seconds) or (new is not None and new.affinity_seconds):
            before = _endpoints(chain, old)
            after = _endpoints(chain, new)
            self._write_endpoints(change, before, after, transport=frontend.transport)
        if new is not None and new_chains:
            self._write_source_rules(change, chain, new)
            self._write_backend_selection(
                change, new_chains, new, transport=frontend.transport, starts=starts
            )
        for name in old_chains:
            if name not in new_chains:
                change.delete_chain(name)

    def _update_endpoint_map(
        self,
        old_chains: BackendsByChain,
        new_chains: BackendsByChain,
        *,
        old: ForwardingRule | None,
        new: ForwardingRule | None,
    ) -> dict[str, bytes]:
        """Store the backends of each chain in the nftables map `endpoints`.

        Returns:
            The map key of each chain's first backend, as four big-endian bytes, by chain name.
        """
        # With session affinity, backends have their own chains and are not in the map.
        before = old_chains if old is not None and not old.affinity_seconds else {}
        after = new_chains if new is not None and not new.affinity_seconds else {}
        put = self.endpoints.put
        return {
            name: put(name, before.get(name, ()), after.get(name, ())).to_bytes(4, "big")
            for name in (before | after)
        }

    def _write_endpoints(
        self,
        change: Transaction,
        before: dict[str, tuple[Backend, int]],
        after: dict[str, tuple[Backend, int]],
        *,
        transport: Transport,
    ) -> None:
        """Write the nftables chains and sets that session affinity needs for a Service.

        Each backend has one chain, and one set with the IP addresses of its clients.
        """
        for name in (name for name, entry in before.items() if after.get(name) != entry):
            change.flush_chain(name)
            change.delete_chain(name)
            change.delete_set(name)
        family = self._family
        for name, (backend, seconds) in after.items():
            if before.get(name) == (backend, seconds):
                continue
            change.add_set(name, [family.field], timeout=seconds, size=_AFFINITY_SIZE)
            change.add_chain(name)
            change.add_rule(
                name,
                # nft(8) requires a protocol match before a port, although it is redundant here.
                nft.match_protocol(transport),
                self._source,
                nft.update_set(name),
                nft.immediate(family.pack(backend.address), nft.FIRST),
                nft.immediate(nft.port_key(backend.port)[:2], family.port_register),
                nft.counter(),
                family.dnat,
            )

    def _write_source_rules(self, change: Transaction, chain: str, forwarding: ForwardingRule) -> None:
        """Write the nftables rules that run before a Service backend is chosen.

        They filter, redirect or mark a connection.
        """
        if forwarding.source_ranges:
            allowed = change.anonymous_ranges(forwarding.source_ranges)
            foreign = nft.lookup(ANONYMOUS_SET, set_id=allowed, inverted=True)
            drop = (nft.counter(), nft.drop())
            change.add_rule(chain, self._source, foreign, *drop, comment="not in the source ranges")
        if forwarding.internal_backends:
            inside = nft.goto(internal_chain_of(chain))
            change.add_rule(chain, self._from_pods, inside)
            # The node may connect from an address that only it has, such as a load balancer address.
            change.add_rule(chain, nft.match_local_source(), nft.set_mark(MASQUERADE_MARK), inside)
        if forwarding.backends:
            if forwarding.masquerade:
                change.add_rule(chain, nft.set_mark(MASQUERADE_MARK))
        elif forwarding.drop_without_backends:
            change.add_rule(
                chain, nft.counter(), nft.drop(), comment=f"{forwarding.name}: no endpoints on this node"
            )
        else:
            # Accept the packet so that a later rule rejects it. A packet that leaves the chain is dropped.
            change.add_rule(chain, nft.accept(), comment=f"{forwarding.name}: no endpoints")

    def _write_backend_selection(
        self,
        change: Transaction,
        chains: BackendsByChain,
        forwarding: ForwardingRule,
        *,
        transport: Transport,
        starts: dict[str, bytes],
    ) -> None:
        for name, backends in chains.items():
            if backends and forwarding.affinity_seconds:
                self._write_affinity_rules(change, name, forwarding, backends)
            elif backends:
                pick = _selection_prefix(transport, len(backends), random=forwarding.random)
                change.add_rule(name, pick, starts[name], self._to_endpoint, comment=forwarding.name)

    def _write_affinity_rules(
        self, change: Transaction, chain: str, forwarding: ForwardingRule, backends: Sequence[Backend]
    ) -> None:
        names = [endpoint_chain_of(chain, backend) for backend in backends]
        for name in names:
            change.add_rule(chain, self._source, nft.lookup(name), nft.goto(name))
        slots = change.anonymous_verdicts([nft.goto_chain(name) for name in names])
        pick = nft.numgen(len(backends), random=forwarding.random)
        change.add_rule(chain, pick, nft.lookup(slots, into=nft.VERDICT), comment=forwarding.name)


@nft.cached
def _selection_prefix(transport: Transport, count: int, *, random: bool) -> bytes:
    """Encode the first part of an nftables rule that picks one of `count` backends.

    The result matches the protocol and contains a `numgen` expression without its offset, which the caller
    appends.
    """
    return nft.match_protocol(transport) + nft.numgen_without_offset(count, random=random)
