"""
nftables chains of Services: one per frontend, with a rule that picks a backend from the map `endpoints`.

Where clients keep their backend (affinity) each backend has a chain and a set of clients, too; where pods
and this node get other backends than outsiders do, there is a chain `inside-…`.
"""

from collections.abc import Sequence

from edgekube.network.base import ANY_ADDRESSES, Backend, ForwardingRule, Frontend, Transport
from edgekube.network.nftables import expressions as nft
from edgekube.network.nftables.endpoint_map import ENDPOINTS, EndpointMap
from edgekube.network.nftables.families import AddressFamily
from edgekube.network.nftables.transaction import ANONYMOUS_SET, Transaction

MASQUERADE_MARK = 0x4000
"""The packet mark for it, kube-proxy's own."""
_AFFINITY_SIZE = 65536
"""Clients remembered per endpoint at most."""


def chain_of(frontend: Frontend) -> str:
    """Return the frontend's chain: nft(8) reads no colons in names."""
    address, transport, port = frontend
    if address in ANY_ADDRESSES:
        return f"node-port-{_NAMES[transport]}/{port}"
    return f"service-{address.replace(':', '_')}/{_NAMES[transport]}/{port}"


_NAMES = {transport: transport.name.lower() for transport in Transport}


def internal_chain_of(chain: str) -> str:
    """Return the chain for pods and this node, where they get other backends."""
    return f"inside-{chain}"


def endpoint_chain_of(chain: str, backend: Backend) -> str:
    """Return the chain, and the set of clients, of one backend of a frontend with affinity."""
    return f"endpoint-{chain}-{backend.address.replace(':', '_')}/{backend.port}"


def has_chain(forwarding: ForwardingRule) -> bool:
    """Tell whether a frontend needs a chain; one without backends is only refused."""
    return bool(
        forwarding.backends
        or forwarding.internal_backends
        or forwarding.source_ranges
        or forwarding.drop_without_backends
    )


Spreads = dict[str, tuple[Backend, ...]]


def _spreads(chain: str, forwarding: ForwardingRule | None) -> Spreads:
    """Return the chains and the backends each spreads connections over."""
    if forwarding is None or not has_chain(forwarding):
        return {}
    if forwarding.internal_backends:
        return {chain: forwarding.backends, internal_chain_of(chain): forwarding.internal_backends}
    return {chain: forwarding.backends}


def _endpoints(chain: str, forwarding: ForwardingRule | None) -> dict[str, tuple[Backend, int]]:
    """Return the chains of single backends, with the seconds their sets keep clients."""
    if forwarding is None or not forwarding.affinity_seconds:
        return {}
    return {
        endpoint_chain_of(name, backend): (backend._replace(local=False), forwarding.affinity_seconds)
        for name, backends in _spreads(chain, forwarding).items()
        for backend in backends
    }


def rule_count(forwarding: ForwardingRule) -> int:
    """Return how many rules `Frontends.write` writes."""
    if not has_chain(forwarding):
        return 0
    count = (forwarding.source_ranges != ()) + (2 if forwarding.internal_backends else 0)
    for backends in (forwarding.backends, forwarding.internal_backends):
        if backends:
            count += 1 + (2 * len(backends) if forwarding.affinity_seconds else 0)
    return count + (forwarding.masquerade if forwarding.backends else 1)


def _look(forwarding: ForwardingRule) -> tuple[object, ...]:
    """Return what a frontend's rules depend on: of backends that are in the map only how many there are."""
    told = forwarding
    ends = (
        (told.backends, told.internal_backends)
        if told.affinity_seconds
        else (len(told.backends), len(told.internal_backends))
    )
    return (
        told.name,
        told.affinity_seconds,
        told.masquerade,
        told.source_ranges,
        told.drop_without_backends,
        told.random,
        ends,
    )


class ServiceChains:
    """Writes the chains of frontends, and their backends into the endpoint map."""

    def __init__(self, family: AddressFamily, cluster_cidr: str) -> None:
        self.endpoints = EndpointMap(family)
        self._family = family
        self._source = family.source(nft.FIRST)
        pods = nft.match_cidr(cluster_cidr) if cluster_cidr else nft.cmp(family.nobody)
        self._from_pods = self._source + pods
        self._to_endpoint = nft.lookup(ENDPOINTS, into=nft.FIRST) + nft.counter() + family.dnat

    def write(
        self, change: Transaction, frontend: Frontend, old: ForwardingRule | None, new: ForwardingRule | None
    ) -> None:
        """Write the difference between `old` and `new`, either of which may be None; maps of frontends are not changed."""
        chain = chain_of(frontend)
        had = _spreads(chain, old)
        has = _spreads(chain, new)
        starts = self._move(had, has, old=old, new=new)
        if old is not None and new is not None and _look(old) == _look(new):
            return
        for name in had:
            change.flush_chain(name)
        for name in has:
            if name not in had:
                change.add_chain(name)
        if (old is not None and old.affinity_seconds) or (new is not None and new.affinity_seconds):
            before = _endpoints(chain, old)
            after = _endpoints(chain, new)
            self._write_endpoints(change, before, after, transport=frontend.transport)
        if new is not None and has:
            self._write_entrance(change, chain, new)
            self._write_choice(change, has, new, transport=frontend.transport, starts=starts)
        for name in had:
            if name not in has:
                change.delete_chain(name)

    def _move(
        self, had: Spreads, has: Spreads, *, old: ForwardingRule | None, new: ForwardingRule | None
    ) -> dict[str, bytes]:
        """Bring the map of endpoints up to date; return each chain's first number there, packed."""
        # With affinity backends are in chains of their own.
        before = had if old is not None and not old.affinity_seconds else {}
        after = has if new is not None and not new.affinity_seconds else {}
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
        """Write the chains of single backends, and the sets of their clients."""
        for name in (name for name, what in before.items() if after.get(name) != what):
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
                # nft(8) wants the protocol said before a port, though whoever gets here has it.
                nft.match_protocol(transport),
                self._source,
                nft.update_set(name),
                nft.immediate(family.pack(backend.address), nft.FIRST),
                nft.immediate(nft.port_key(backend.port)[:2], family.port_register),
                nft.counter(),
                family.dnat,
            )

    def _write_entrance(self, change: Transaction, chain: str, forwarding: ForwardingRule) -> None:
        """Write who gets in, and who gets where."""
        if forwarding.source_ranges:
            allowed = change.anonymous_ranges(forwarding.source_ranges)
            foreign = nft.lookup(ANONYMOUS_SET, set_id=allowed, inverted=True)
            drop = (nft.counter(), nft.drop())
            change.add_rule(chain, self._source, foreign, *drop, comment="not in the source ranges")
        if forwarding.internal_backends:
            inside = nft.goto(internal_chain_of(chain))
            change.add_rule(chain, self._from_pods, inside)
            # The node may call from an address that only it has, such as the balancer's.
            change.add_rule(chain, nft.match_local_source(), nft.set_mark(MASQUERADE_MARK), inside)
        if forwarding.backends:
            if forwarding.masquerade:
                change.add_rule(chain, nft.set_mark(MASQUERADE_MARK))
        elif forwarding.drop_without_backends:
            change.add_rule(chain, nft.counter(), nft.drop(), comment=f"{forwarding.name}: none on this node")
        else:
            # To be refused later; who falls out of a chain is dropped.
            change.add_rule(chain, nft.accept(), comment=f"{forwarding.name}: no endpoints")

    def _write_choice(
        self,
        change: Transaction,
        spreads: Spreads,
        forwarding: ForwardingRule,
        *,
        transport: Transport,
        starts: dict[str, bytes],
    ) -> None:
        for name, backends in spreads.items():
            if backends and forwarding.affinity_seconds:
                self._write_sticky(change, name, forwarding, backends)
            elif backends:
                pick = _before(transport, len(backends), chance=forwarding.random)
                change.add_rule(name, pick, starts[name], self._to_endpoint, comment=forwarding.name)

    def _write_sticky(
        self, change: Transaction, chain: str, forwarding: ForwardingRule, backends: Sequence[Backend]
    ) -> None:
        names = [endpoint_chain_of(chain, backend) for backend in backends]
        for name in names:
            change.add_rule(chain, self._source, nft.lookup(name), nft.goto(name))
        slots = change.anonymous_verdicts([nft.goto_chain(name) for name in names])
        pick = nft.numgen(len(backends), chance=forwarding.random)
        change.add_rule(chain, pick, nft.lookup(slots, into=nft.VERDICT), comment=forwarding.name)


@nft.cached
def _before(transport: Transport, count: int, *, chance: bool) -> bytes:
    """Pack how rules of services begin that have as many backends, up to the number of the first."""
    return nft.match_protocol(transport) + nft.numgen_without_offset(count, chance=chance)
