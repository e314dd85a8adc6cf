"""An in-memory implementation of PolicyRules that tests can query for whether a connection is allowed."""

from collections.abc import Iterable
from ipaddress import ip_address, ip_network

from edgekube.host.network.base import NetworkError, Transport
from edgekube.host.network.policy import AllowRule, DesiredPolicies, Direction, IsolatedPod, PodPort


class MemoryPolicyRules:
    """Evaluates network policies for new connections. Traffic with the node itself is not modeled."""

    def __init__(self) -> None:
        self.desired = DesiredPolicies()
        self.transactions = 0
        """The number of atomic updates that have been applied."""
        self._intact = False

    async def replace(self, desired: DesiredPolicies) -> None:
        """Replace all network policy rules with `desired`."""
        self._check(desired)
        self.desired = desired
        self._intact = True
        self.transactions += 1

    async def change(self, desired: DesiredPolicies) -> None:
        """Update the network policy rules to `desired`.

        Raise NetworkError if the test has deleted the rules with `flush`.
        """
        if not self._intact:
            raise NetworkError("cannot update the network policy rules, because they were deleted")
        await self.replace(desired)

    async def intact(self) -> bool:
        """Return whether the network policy rules are installed and `flush` has not deleted them."""
        return self._intact

    async def clear(self) -> None:
        """Remove all network policy rules."""
        self.flush()

    def flush(self) -> None:
        """Simulate another program deleting all network policy rules from the kernel."""
        self.desired = DesiredPolicies()
        self._intact = False

    def close(self) -> None:
        """Do nothing, because the fake holds no resources."""

    def allows(self, source: str, target: str, transport: Transport | None, port: int = 0) -> bool:
        """Return whether the policies allow a new connection.

        Args:
            source: The source IP address.
            target: The destination IP address.
            transport: The transport protocol, or None for a protocol without ports, such as ICMP.
            port: The destination port.
        """
        if source == target:
            return True
        egress_allowed = self._pod_allows(
            IsolatedPod(Direction.EGRESS, source), target, target, transport, port
        )
        return egress_allowed and self._pod_allows(
            IsolatedPod(Direction.INGRESS, target), source, target, transport, port
        )

    def _pod_allows(
        self, pod: IsolatedPod, peer: str, target: str, transport: Transport | None, port: int
    ) -> bool:
        policies = self.desired.isolated.get(pod)
        if policies is None:
            return True
        return any(
            self._matches_peer(rule, peer) and self._matches_port(rule, target, transport, port)
            for policy in policies
            for rule in self.desired.policies[policy]
        )

    def _matches_peer(self, rule: AllowRule, peer: str) -> bool:
        if rule.any_peer or any(peer in self.desired.addresses[name] for name in rule.peers):
            return True
        return any(ip_address(peer) in ip_network(cidr) for cidr in rule.cidrs)

    def _matches_port(self, rule: AllowRule, target: str, transport: Transport | None, port: int) -> bool:
        if not rule.ports and not rule.port_sets:
            return True
        if transport is None:
            return False
        if any(ports.transport is transport and ports.first <= port <= ports.last for ports in rule.ports):
            return True
        return any(
            PodPort(target, transport, port) in self.desired.port_sets[name] for name in rule.port_sets
        )

    def _check(self, desired: DesiredPolicies) -> None:
        """Raise NetworkError if the rules refer to an undefined policy, address set or port set.

        The kernel would reject such rules too.
        """
        rules = [rule for policy in desired.policies.values() for rule in policy]
        named: list[tuple[Iterable[object], Iterable[object]]] = [
            ((policy for policies in desired.isolated.values() for policy in policies), desired.policies),
            ((name for rule in rules for name in rule.peers), desired.addresses),
            ((name for rule in rules for name in rule.port_sets), desired.port_sets),
        ]
        for names, known in named:
            missing = set(names) - set(known)
            if missing:
                raise NetworkError(f"the rules refer to an undefined policy or set: {missing.pop()}")
