"""Tracks the nftables table for Services and builds the transactions that change it.

Each IP family has its own table.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from itertools import count

from edgekube.host.network.base import ForwardingRule, Frontend, NetworkError
from edgekube.host.network.nftables import service_layout
from edgekube.host.network.nftables.endpoint_map import ENDPOINTS
from edgekube.host.network.nftables.service_chains import ServiceChains, rule_count
from edgekube.host.network.nftables.table import TableSize
from edgekube.host.network.nftables.transaction import Transaction

Rules = Mapping[Frontend, ForwardingRule]


class ServiceTable:
    """The state of the nftables table for Services of one IP family, as programmed in the kernel.

    Get a transaction from `rebuild` or `change`, commit it, and then call `mark_committed`.
    """

    def __init__(
        self, cidrs: service_layout.FamilyCidrs, name: str, *, sockets: bool = True, logs: bool = False
    ) -> None:
        self.rules: dict[Frontend, ForwardingRule] = {}
        self._part = cidrs
        self._name = name
        self._sockets = sockets
        self._logs = logs
        self._frontends = ServiceChains(cidrs.family, cidrs.cluster_cidr)
        self._hairpins: Counter[str] = Counter()
        """The number of times that each pod on this node is a Service backend, by pod address."""
        self._base_rule_count = 0
        """The number of rules that do not depend on any Service."""
        self._maps = count(1)

    def rebuild(self, rules: Rules) -> Transaction:
        """Return a transaction that rebuilds the whole nftables table for Services with `rules`."""
        change = self._transaction()
        change.recreate_table("edgekube: services")
        before = len(change.steps)
        service_layout.write_base_rules(change, self._part, sockets=self._sockets, logs=self._logs)
        self._base_rule_count = sum(step.is_rule for step in change.steps[before:])
        self._write(change, rules, ())
        return change

    def change(self, put: Rules, drop: Collection[Frontend]) -> Transaction:
        """Return a transaction that sets the Service addresses in `put` and removes those in `drop`.

        Raises:
            NetworkError: An address in `drop` is not in the nftables table.
        """
        for frontend in drop:
            if frontend not in self.rules:
                raise NetworkError(
                    f"cannot remove the Service rule for {frontend}, because it is not in the nftables table"
                )
        change = self._transaction()
        self._write(change, put, drop)
        return change

    def mark_committed(self, put: Rules, drop: Iterable[Frontend]) -> None:
        """Record that the kernel has accepted the changes to the nftables table for Services."""
        drop = tuple(drop)
        self._frontends.endpoints.mark_committed()
        deltas = self._hairpin_deltas(put, drop)
        self._hairpins.update(deltas)
        for address in deltas:
            if not self._hairpins[address]:
                del self._hairpins[address]
        for frontend in drop:
            del self.rules[frontend]
        self.rules |= put

    def count(self) -> TableSize:
        """Return the expected sizes of the nftables table for Services.

        These are the number of rules and the number of elements in each set.
        """
        rules = self._base_rule_count + sum(map(rule_count, self.rules.values()))
        element_counts = Counter(
            name for name, _key in service_layout.elements(self.rules, self._part.family)
        )
        names = (
            service_layout.SERVICES,
            service_layout.OWN_ADDRESSES,
            service_layout.NODE_PORTS,
            service_layout.LOOPBACK_PORTS,
            service_layout.REFUSED,
            service_layout.REFUSED_PORTS,
            service_layout.WATCHED,
            service_layout.WATCHED_PORTS,
        )
        own = {service_layout.HAIRPIN: len(self._hairpins), ENDPOINTS: self._frontends.endpoints.count}
        return rules, {name: element_counts[name] for name in names} | own

    def _transaction(self) -> Transaction:
        return Transaction(self._name, family=self._part.family.number, map_numbers=self._maps)

    def _write(self, change: Transaction, put: Rules, drop: Collection[Frontend]) -> None:
        cidrs = self._part
        known = self.rules
        old = {frontend: known[frontend] for frontend in (*put, *drop) if frontend in known}
        before = service_layout.elements(old, cidrs.family)
        after = service_layout.elements(put, cidrs.family)
        service_layout.delete_elements(change, before.keys() - after.keys())
        self._frontends.endpoints.begin()
        for frontend in (*put, *drop):
            self._frontends.write(change, frontend, old.get(frontend), put.get(frontend))
        self._frontends.endpoints.write(change)
        service_layout.add_elements(change, {key: chain for key, chain in after.items() if key not in before})
        deltas = self._hairpin_deltas(put, drop)
        removed = [
            address for address, delta in deltas.items() if delta and delta + self._hairpins[address] == 0
        ]
        new = [address for address, delta in deltas.items() if delta and not self._hairpins[address]]
        change.delete_elements(service_layout.HAIRPIN, self._pairs(removed))
        change.add_elements(service_layout.HAIRPIN, self._pairs(new))

    def _hairpin_deltas(self, put: Rules, drop: Collection[Frontend]) -> Counter[str]:
        """Return how a change to Services affects the reference count of each local backend.

        The count is the number of Service forwarding rules that list the IP address of a pod on this node.
        """
        old = [self.rules[frontend] for frontend in (*put, *drop) if frontend in self.rules]
        deltas = Counter(service_layout.hairpin_addresses(put.values(), self._part.cluster_cidr))
        deltas.subtract(service_layout.hairpin_addresses(old, self._part.cluster_cidr))
        return deltas

    def _pairs(self, addresses: Iterable[str]) -> list[bytes]:
        return [self._part.family.pack(address) * 2 for address in addresses]
