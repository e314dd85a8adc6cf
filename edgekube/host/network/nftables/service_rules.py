"""Load-balances Services with the nftables table `edgekube`.

There is one table for IPv4 and, if needed, one for IPv6. The module uses netlink and starts no subprocess.
"""

import logging
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import TypeVar

from edgekube.host.network.base import ConntrackUsage, ForwardingRule, Frontend, NetworkError, Transport
from edgekube.host.network.netlink.messages import NetlinkError
from edgekube.host.network.nftables import service_layout
from edgekube.host.network.nftables.conntrack import (
    SYSCTLS,
    conntrack_usage,
    delete_stale_flows,
    keep_half_closed_flows,
)
from edgekube.host.network.nftables.packet_log import PacketLog, open_log
from edgekube.host.network.nftables.service_table import ServiceTable
from edgekube.host.network.nftables.table import KernelTable, TableSize
from edgekube.host.network.nftables.transaction import IPV4, IPV6, Transaction

log = logging.getLogger(__name__)

T = TypeVar("T")


class NftablesServiceRules:
    """Programs the forwarding rules of Services with nftables in this network namespace.

    The changes of both IP families are sent in one batch. The IPv6 table is created in a dual-stack cluster
    or when a Service has an IPv6 address. If the kernel rejects that table, only the IPv4 table is
    programmed.
    """

    def __init__(
        self, ranges: service_layout.ClusterCidrs, *, table: str = "edgekube", settings: Path = SYSCTLS
    ) -> None:
        self.kernel = KernelTable(table)
        self._settings = settings
        """The directory that contains the conntrack sysctls."""
        self._parts = {part.family.number: part for part in ranges.parts}
        self._tables: dict[int, ServiceTable] = {}
        """The programmed table of each IP family that has one, by family number."""
        self._ipv6_error = ""
        """The error with which the kernel rejected the IPv6 table, or "" if it did not."""
        self._ipv6_frontends: set[Frontend] = set()
        """The IPv6 Service addresses that were rejected or skipped because of that error."""
        self._sockets: bool | None = None
        """Whether the kernel can match listening sockets, or None if that has not been tested yet."""
        self._log: PacketLog | None = None
        self._ipv6_table_removed = False
        """Whether the kernel is known to have no leftover IPv6 table, for example from a previous process."""

    async def replace(self, rules: Mapping[Frontend, ForwardingRule]) -> None:
        """Rebuild the nftables tables for Services from scratch in one atomic batch."""
        await self.kernel.run_in_thread(lambda: self._replace(dict(rules)))

    async def change(self, put: Mapping[Frontend, ForwardingRule], drop: Collection[Frontend]) -> None:
        """Add or update the Service addresses in `put` and remove those in `drop`, in one batch."""
        await self.kernel.run_in_thread(lambda: self._change(dict(put), list(drop)))

    async def intact(self) -> bool:
        """Return whether the nftables rules for Services are still in the kernel.

        The rules are counted only if the kernel's ruleset generation number has changed since the last check.
        It also changes when another program modifies its own tables.

        Each check logs a warning while IPv6 Services lack their rules, so that the failure becomes a
        RepeatedError problem.
        """
        return await self.kernel.run_in_thread(self._is_intact)

    async def watch(self, connecting: Callable[[Frontend], None]) -> None:
        """Call `connecting` for each new connection to a watched Service address and port.

        The connections are read from the kernel's packet log.

        Raises:
            NetworkError: The kernel lacks the module nft_log or nfnetlink_log.
        """
        probe = Transaction(f"{self.kernel.table}-probe")
        service_layout.write_log_probe(probe)
        await self.kernel.run_in_thread(lambda: self.kernel.commit(probe))
        self._log = PacketLog(await self.kernel.run_in_thread(open_log), connecting)

    async def conntrack_usage(self) -> ConntrackUsage:
        """Return the number of entries in the conntrack table, and its limit."""
        return await self.kernel.run_in_thread(lambda: conntrack_usage(self._settings))

    async def clear(self) -> None:
        """Remove the nftables tables for Services of both IP families."""
        await self.kernel.run_in_thread(self._clear)

    def close(self) -> None:
        """Close the netlink sockets and stop the worker thread.

        The nftables rules for Services stay in the kernel.
        """
        if self._log is not None:
            self._log.close()
            self._log = None
        self.kernel.close()

    def _is_intact(self) -> bool:
        keep_half_closed_flows(self._settings)
        if self._ipv6_frontends:
            log.warning(
                "IPv6 Services do not work, because the kernel rejected their rules. "
                "Correct the cause and restart the agent: %s",
                self._ipv6_error,
            )
        return bool(self._tables) and self.kernel.is_intact(self._count)

    def _replace(self, rules: dict[Frontend, ForwardingRule]) -> None:
        rules_by_family = _by_family(rules)
        families = [IPV4, IPV6] if rules_by_family[IPV6] or self._parts[IPV6].service_cidr else [IPV4]
        tables = {number: self._table(number) for number in families}
        changes = {number: table.rebuild(rules_by_family[number]) for number, table in tables.items()}
        ipv6_error = ""
        try:
            self.kernel.commit(*changes.values())
        except NetlinkError as error:
            if IPV6 not in changes:
                raise
            # A problem with IPv6 must not break IPv4 Services.
            self.kernel.commit(changes[IPV4])
            del tables[IPV6]
            ipv6_error = str(error)
        self._record_ipv6_error(ipv6_error)
        self._ipv6_frontends = set(rules_by_family[IPV6]) if ipv6_error else set()
        keep_half_closed_flows(self._settings)
        self._ipv6_table_removed = self._ipv6_table_removed and IPV6 not in tables
        if IPV6 not in tables and not self._ipv6_table_removed:
            self._remove_ipv6_table()
        for number, table in tables.items():
            table.mark_committed(rules_by_family[number], ())
        self._tables = tables
        self._delete_stale_udp_flows(rules)

    def _change(self, put: dict[Frontend, ForwardingRule], drop: list[Frontend]) -> None:
        puts = _by_family(put)
        drops = _by_family(dict.fromkeys(drop))
        if self._ipv6_error:
            self._ipv6_frontends.difference_update(drops[IPV6])
            self._ipv6_frontends.update(puts[IPV6])
        tables = dict(self._tables)
        changes = []
        for number in (IPV4, IPV6):
            if not (puts[number] or drops[number]) or (number == IPV6 and self._ipv6_error):
                continue
            if number in tables:
                changes.append(tables[number].change(puts[number], drops[number]))
            elif drops[number]:
                raise NetworkError(
                    f"cannot remove the Service rule for {next(iter(drops[number]))}, because it is "
                    "not in the nftables table"
                )
            else:
                tables[number] = self._table(number)
                changes.append(tables[number].rebuild(puts[number]))
        self.kernel.commit(*changes)
        touched = (*put, *drop)
        stale = [
            frontend
            for frontend in touched
            if _may_have_stale_flows(self._programmed_rule(frontend), put.get(frontend))
        ]
        for number, table in tables.items():
            table.mark_committed(puts[number], drops[number])
        self._tables = tables
        self._ipv6_table_removed = self._ipv6_table_removed and IPV6 not in tables
        self._delete_stale_udp_flows({frontend: put.get(frontend) for frontend in stale})

    def _table(self, number: int) -> ServiceTable:
        if self._sockets is None:
            probe = Transaction(f"{self.kernel.table}-probe")
            service_layout.write_socket_probe(probe)
            try:
                self.kernel.commit(probe)
                self._sockets = True
            except NetlinkError as error:
                log.warning(
                    "the kernel lacks the module nft_socket, so a program that starts on the port of a "
                    "Service gets its connections only after some seconds: %s",
                    error,
                )
                self._sockets = False
        return ServiceTable(
            self._parts[number], self.kernel.table, sockets=self._sockets, logs=self._log is not None
        )

    def _programmed_rule(self, frontend: Frontend) -> ForwardingRule | None:
        return next(
            (table.rules[frontend] for table in self._tables.values() if frontend in table.rules), None
        )

    def _record_ipv6_error(self, ipv6_error: str) -> None:
        if ipv6_error and ipv6_error != self._ipv6_error:
            log.warning("cannot program the Service rules for IPv6: %s", ipv6_error)
        self._ipv6_error = ipv6_error

    def _remove_ipv6_table(self) -> None:
        """Remove a leftover IPv6 nftables table for Services.

        The table may come from a previous agent process or from a deleted Service.
        """
        try:
            self.kernel.commit(self._removal(IPV6))
        except NetlinkError as error:
            # A kernel without IPv6 has nothing to remove.
            log.debug("%s", error)
        self._ipv6_table_removed = True

    def _delete_stale_udp_flows(self, rules: Mapping[Frontend, ForwardingRule | None]) -> None:
        """Delete the UDP conntrack flows that lead to removed Service backends.

        A failure is only logged, because the nftables rules are still valid and the flows expire after two
        idle minutes.
        """
        try:
            delete_stale_flows(
                {
                    frontend: rule.all_backends if rule is not None else ()
                    for frontend, rule in rules.items()
                    if frontend.transport is Transport.UDP
                }
            )
        except NetworkError as error:
            log.warning("cannot delete stale UDP flows: %s", error)

    def _count(self) -> dict[int, TableSize]:
        return {number: table.count() for number, table in self._tables.items()}

    def _clear(self) -> None:
        try:
            self.kernel.commit(self._removal(IPV4), self._removal(IPV6))
        except NetlinkError as error:
            # The kernel has no IPv6 support.
            log.debug("%s", error)
            self.kernel.commit(self._removal(IPV4))
        self._ipv6_table_removed = True
        self._tables = {}

    def _removal(self, family: int) -> Transaction:
        change = Transaction(self.kernel.table, family=family)
        change.discard_table()
        return change


def _by_family(rules: Mapping[Frontend, T]) -> dict[int, dict[Frontend, T]]:
    """Split a mapping whose keys are Service addresses and ports into one mapping per IP family."""
    ipv4: dict[Frontend, T] = {}
    ipv6: dict[Frontend, T] = {}
    for frontend, rule in rules.items():
        (ipv6 if ":" in frontend.address else ipv4)[frontend] = rule
    return {IPV4: ipv4, IPV6: ipv6}


def _may_have_stale_flows(old: ForwardingRule | None, new: ForwardingRule | None) -> bool:
    """Return whether a change to a Service's forwarding rule may leave stale conntrack flows.

    A stale flow leads to a removed backend, or to no backend.
    """
    if old is None or new is None or not old.backends:
        return True
    return bool(set(old.all_backends) - set(new.all_backends))
