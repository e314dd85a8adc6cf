"""Enforces NetworkPolicies with the nftables table `edgekube-policies`.

There is one table for IPv4 and, if needed, one for IPv6. The module uses netlink and starts no subprocess.
"""

import errno
from typing import TYPE_CHECKING

from edgekube.host.network.netlink.messages import NetlinkError
from edgekube.host.network.nftables.families import FAMILIES, IPV4_FAMILY, IPV6_FAMILY, AddressFamily
from edgekube.host.network.nftables.table import KernelTable, TableSize
from edgekube.host.network.nftables.transaction import Transaction
from edgekube.host.network.policy import DesiredPolicies

if TYPE_CHECKING:
    from edgekube.host.network.nftables.policy_layout import PolicyTable

TABLE = "edgekube-policies"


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
        changes = {}
        layouts = {}
        for family in FAMILIES:
            change = Transaction(self.kernel.table, family=family.number)
            if desired and (layout := self._write(change, desired, family=family, rebuild=rebuild)):
                layouts[family.number] = layout
                changes[family] = change
            elif rebuild or family.number in self._layouts:
                change.discard_table()
                changes[family] = change
        try:
            self.kernel.commit(*changes.values())
        except NetlinkError as error:
            # A kernel without IPv6 has nothing to remove.
            if IPV6_FAMILY.number in layouts or error.number not in {errno.EAFNOSUPPORT, errno.EOPNOTSUPP}:
                raise
            self.kernel.commit(*(change for family, change in changes.items() if family is IPV4_FAMILY))
        self._layouts = layouts

    def _write(
        self, change: Transaction, desired: DesiredPolicies, *, family: AddressFamily, rebuild: bool
    ) -> "PolicyTable | None":
        """Add the rules of one family to `change` and return its table, or None if it has no policies."""
        from edgekube.host.network.nftables import policy_layout  # noqa: PLC0415 - few nodes need it

        layout = policy_layout.PolicyTable(policy_layout.policies_of_family(desired, family), family)
        if not layout.desired:
            return None
        old = self._layouts.get(family.number)
        if rebuild or old is None:
            change.recreate_table("edgekube: network policies")
            policy_layout.write_base_rules(change, family)
            old = policy_layout.PolicyTable(family=family)
        policy_layout.write_change(change, old, layout)
        return layout
