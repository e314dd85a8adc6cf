"""PolicyRules in the kernel: table `edgekube-policies` of family ip, and of ip6 if need be; no subprocess."""

import errno

from edgekube.network.netlink.messages import NetlinkError
from edgekube.network.nftables.families import FAMILIES, IPV4_FAMILY, IPV6_FAMILY, AddressFamily
from edgekube.network.nftables.policy_layout import (
    TABLE,
    PolicyTable,
    policies_of_family,
    write_base_rules,
    write_change,
)
from edgekube.network.nftables.table import KernelTable, TableSize
from edgekube.network.nftables.transaction import Transaction
from edgekube.network.policy import DesiredPolicies


class NftablesPolicyRules:
    """
    Programs the network namespace the process runs in; a family without policies has no table.

    A step is one atomic netlink batch for both.
    """

    def __init__(self, *, table: str = TABLE) -> None:
        self.kernel = KernelTable(table)
        self._layouts: dict[int, PolicyTable] = {}
        """By family, of those that have a table."""

    async def replace(self, desired: DesiredPolicies) -> None:
        """Build the tables anew."""
        await self.kernel.do(lambda: self._program(desired, afresh=True))

    async def change(self, desired: DesiredPolicies) -> None:
        """Write the difference."""
        await self.kernel.do(lambda: self._program(desired, afresh=False))

    async def intact(self) -> bool:
        """Compare the kernel's ruleset generation with the last one seen; if it moved, count our rules."""
        return await self.kernel.do(lambda: not self._layouts or self.kernel.holds(self._count))

    async def clear(self) -> None:
        """Remove the tables."""
        await self.replace(DesiredPolicies())

    def close(self) -> None:
        """Let the socket and the thread go; the rules stay in the kernel."""
        self.kernel.close()

    def _count(self) -> dict[int, TableSize]:
        return {number: layout.count() for number, layout in self._layouts.items()}

    def _program(self, desired: DesiredPolicies, *, afresh: bool) -> None:
        layouts = {family: PolicyTable(policies_of_family(desired, family), family) for family in FAMILIES}
        changes = {
            family: self._change(family, layout, afresh=afresh)
            for family, layout in layouts.items()
            if afresh or layout.desired or family.number in self._layouts
        }
        try:
            self.kernel.commit(*changes.values())
        except NetlinkError as error:
            # A kernel without IPv6 has nothing to remove.
            if layouts[IPV6_FAMILY].desired or error.number not in {errno.EAFNOSUPPORT, errno.EOPNOTSUPP}:
                raise
            self.kernel.commit(*(change for family, change in changes.items() if family is IPV4_FAMILY))
        self._layouts = {family.number: layout for family, layout in layouts.items() if layout.desired}

    def _change(self, family: AddressFamily, layout: PolicyTable, *, afresh: bool) -> Transaction:
        change = Transaction(self.kernel.table, family=family.number)
        old = self._layouts.get(family.number)
        if not layout.desired:
            change.discard_table()
        elif afresh or old is None:
            change.start_afresh("edgekube: network policies")
            write_base_rules(change, family)
            write_change(change, PolicyTable(family=family), layout)
        else:
            write_change(change, old, layout)
        return change
