"""Enforces NetworkPolicies with the nftables table `edgekube-policies`.

There is one table for IPv4 and, if needed, one for IPv6. The module uses netlink and starts no subprocess.
"""

import errno

from edgekube.host.network.netlink.messages import NetlinkError
from edgekube.host.network.nftables.families import FAMILIES, IPV4_FAMILY, IPV6_FAMILY, AddressFamily
from edgekube.host.network.nftables.policy_layout import (
    TABLE,
    PolicyTable,
    policies_of_family,
    write_base_rules,
    write_change,
)
from edgekube.host.network.nftables.table import KernelTable, TableSize
from edgekube.host.network.nftables.transaction import Transaction
from edgekube.host.network.policy import DesiredPolicies


class NftablesPolicyRules:
    """Enforces NetworkPolicies with nftables in this process's network namespace.

    An IP family without policies has no nftables table. Each call changes both families in one atomic netlink
    batch.
    """

    def __init__(self, *, table: str = TABLE) -> None:
        self.kernel = KernelTable(table)
        self._layouts: dict[int, PolicyTable] = {}
        """The programmed table of each IP family that has one, by family number."""

    async def replace(self, desired: DesiredPolicies) -> None:
        """Rebuild the nftables tables for NetworkPolicies from scratch."""
        await self.kernel.run_in_thread(lambda: self._program(desired, rebuild=True))

    async def change(self, desired: DesiredPolicies) -> None:
        """Change the nftables rules from the current NetworkPolicies to `desired`.

        Only the difference is sent to the kernel.
        """
        await self.kernel.run_in_thread(lambda: self._program(desired, rebuild=False))

    async def intact(self) -> bool:
        """Return whether the nftables rules for NetworkPolicies are still in the kernel.

        The rules are counted only if the kernel's ruleset generation number has changed since the last check.
        """
        return await self.kernel.run_in_thread(
            lambda: not self._layouts or self.kernel.is_intact(self._count)
        )

    async def clear(self) -> None:
        """Remove the nftables tables for NetworkPolicies of both IP families."""
        await self.replace(DesiredPolicies())

    def close(self) -> None:
        """Close the netlink socket and stop the worker thread.

        The nftables rules for NetworkPolicies stay in the kernel.
        """
        self.kernel.close()

    def _count(self) -> dict[int, TableSize]:
        return {number: layout.count() for number, layout in self._layouts.items()}

    def _program(self, desired: DesiredPolicies, *, rebuild: bool) -> None:
        layouts = {family: PolicyTable(policies_of_family(desired, family), family) for family in FAMILIES}
        changes = {
            family: self._change(family, layout, rebuild=rebuild)
            for family, layout in layouts.items()
            if rebuild or layout.desired or family.number in self._layouts
        }
        try:
            self.kernel.commit(*changes.values())
        except NetlinkError as error:
            # A kernel without IPv6 has nothing to remove.
            if layouts[IPV6_FAMILY].desired or error.number not in {errno.EAFNOSUPPORT, errno.EOPNOTSUPP}:
                raise
            self.kernel.commit(*(change for family, change in changes.items() if family is IPV4_FAMILY))
        self._layouts = {family.number: layout for family, layout in layouts.items() if layout.desired}

    def _change(self, family: AddressFamily, layout: PolicyTable, *, rebuild: bool) -> Transaction:
        change = Transaction(self.kernel.table, family=family.number)
        old = self._layouts.get(family.number)
        if not layout.desired:
            change.discard_table()
        elif rebuild or old is None:
            change.recreate_table("edgekube: network policies")
            write_base_rules(change, family)
            write_change(change, PolicyTable(family=family), layout)
        else:
            write_change(change, old, layout)
        return change
