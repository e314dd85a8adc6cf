"""The Services' nftables table of one IP family: what it holds, and the transactions that change it."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from itertools import count

from edgekube.network.base import ForwardingRule, Frontend, NetworkError
from edgekube.network.nftables import service_layout
from edgekube.network.nftables.endpoint_map import ENDPOINTS
from edgekube.network.nftables.service_chains import ServiceChains, rule_count
from edgekube.network.nftables.table import TableSize
from edgekube.network.nftables.transaction import Transaction

Rules = Mapping[Frontend, ForwardingRule]


class ServiceTable:
    """Knows what was programmed: get a transaction, commit it, then call `settle`."""

    def __init__(
        self, part: service_layout.FamilyCidrs, name: str, *, sockets: bool = True, logs: bool = False
    ) -> None:
        self.rules: dict[Frontend, ForwardingRule] = {}
        self._part = part
        self._name = name
        self._sockets = sockets
        self._logs = logs
        self._frontends = ServiceChains(part.family, part.cluster_cidr)
        self._hairpins: Counter[str] = Counter()
        """This node's pods behind services, and how often."""
        self._frame = 0
        """Rules that are there whatever the services are."""
        self._maps = count(1)

    def afresh(self, rules: Rules) -> Transaction:
        """Return the transaction that rebuilds the table."""
        change = self._transaction()
        change.start_afresh("edgekube: services")
        before = len(change.steps)
        service_layout.write_base_rules(change, self._part, sockets=self._sockets, logs=self._logs)
        self._frame = sum(step.is_rule for step in change.steps[before:])
        self._write(change, rules, ())
        return change

    def change(self, put: Rules, drop: Collection[Frontend]) -> Transaction:
        """Return the transaction that sets some frontends and removes others; NetworkError: one to remove is unknown."""
        for frontend in drop:
            if frontend not in self.rules:
                raise NetworkError(f"no rule for {frontend}")
        change = self._transaction()
        self._write(change, put, drop)
        return change

    def settle(self, put: Rules, drop: Iterable[Frontend]) -> None:
        """Record that the transaction was committed."""
        drop = tuple(drop)
        self._frontends.endpoints.settle()
        moved = self._moved(put, drop)
        self._hairpins.update(moved)
        for address in moved:
            if not self._hairpins[address]:
                del self._hairpins[address]
        for frontend in drop:
            del self.rules[frontend]
        self.rules |= put

    def count(self) -> TableSize:
        """Return how many rules there should be, and elements by set."""
        rules = self._frame + sum(map(rule_count, self.rules.values()))
        held = Counter(name for name, _key in service_layout.elements(self.rules, self._part.family))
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
        return rules, {name: held[name] for name in names} | own

    def _transaction(self) -> Transaction:
        return Transaction(self._name, family=self._part.family.number, numbered=self._maps)

    def _write(self, change: Transaction, put: Rules, drop: Collection[Frontend]) -> None:
        part = self._part
        known = self.rules
        old = {frontend: known[frontend] for frontend in (*put, *drop) if frontend in known}
        before = service_layout.elements(old, part.family)
        after = service_layout.elements(put, part.family)
        service_layout.delete_elements(change, before.keys() - after.keys())
        self._frontends.endpoints.begin()
        for frontend in (*put, *drop):
            self._frontends.write(change, frontend, old.get(frontend), put.get(frontend))
        self._frontends.endpoints.write(change)
        service_layout.add_elements(change, {key: chain for key, chain in after.items() if key not in before})
        moved = self._moved(put, drop)
        gone = [address for address, times in moved.items() if times and times + self._hairpins[address] == 0]
        new = [address for address, times in moved.items() if times and not self._hairpins[address]]
        change.delete_elements(service_layout.HAIRPIN, self._pairs(gone))
        change.add_elements(service_layout.HAIRPIN, self._pairs(new))

    def _moved(self, put: Rules, drop: Collection[Frontend]) -> Counter[str]:
        """Return by how much this changes how often pods are behind services."""
        old = [self.rules[frontend] for frontend in (*put, *drop) if frontend in self.rules]
        moved = Counter(service_layout.hairpin_addresses(put.values(), self._part.cluster_cidr))
        moved.subtract(service_layout.hairpin_addresses(old, self._part.cluster_cidr))
        return moved

    def _pairs(self, addresses: Iterable[str]) -> list[bytes]:
        return [self._part.family.pack(address) * 2 for address in addresses]
