"""PolicyRules in memory, which tell whether a connection would be allowed."""

from collections.abc import Iterable
from ipaddress import ip_address, ip_network

from edgekube.network.base import NetworkError, Transport
from edgekube.network.policy import AllowRule, DesiredPolicies, Direction, IsolatedPod, PodPort


class MemoryPolicyRules:
    """Evaluates new connections between pods and other addresses than the node's own."""

    def __init__(self) -> None:
        self.desired = DesiredPolicies()
        self.transactions = 0
        """How many atomic steps were made."""
        self._intact = False

    async def replace(self, desired: DesiredPolicies) -> None:
        """Make `desired` all there is."""
        self._check(desired)
        self.desired = desired
        self._intact = True
        self.transactions += 1

    async def change(self, desired: DesiredPolicies) -> None:
        """Go to `desired`."""
        if not self._intact:
            raise NetworkError("the rules are gone")
        await self.replace(desired)

    async def intact(self) -> bool:
        """Tell whether nobody flushed."""
        return self._intact

    async def clear(self) -> None:
        """Remove everything."""
        self.flush()

    def flush(self) -> None:
        """Do as another program that flushes all rules."""
        self.desired = DesiredPolicies()
        self._intact = False

    def close(self) -> None:
        """Nothing to let go."""

    def allows(self, source: str, target: str, transport: Transport | None, port: int = 0) -> bool:
        """Tell whether a packet passes; `transport` None is a protocol without ports, such as ICMP."""
        if source == target:
            return True
        out = self._lets(IsolatedPod(Direction.EGRESS, source), target, target, transport, port)
        return out and self._lets(IsolatedPod(Direction.INGRESS, target), source, target, transport, port)

    def _lets(self, pod: IsolatedPod, peer: str, target: str, transport: Transport | None, port: int) -> bool:
        policies = self.desired.isolated.get(pod)
        if policies is None:
            return True
        return any(
            self._is_peer(grant, peer) and self._is_port(grant, target, transport, port)
            for policy in policies
            for grant in self.desired.policies[policy]
        )

    def _is_peer(self, grant: AllowRule, peer: str) -> bool:
        if grant.any_peer or any(peer in self.desired.addresses[name] for name in grant.peers):
            return True
        return any(ip_address(peer) in ip_network(cidr) for cidr in grant.cidrs)

    def _is_port(self, grant: AllowRule, target: str, transport: Transport | None, port: int) -> bool:
        if not grant.ports and not grant.port_sets:
            return True
        if transport is None:
            return False
        if any(ports.transport is transport and ports.first <= port <= ports.last for ports in grant.ports):
            return True
        return any(
            PodPort(target, transport, port) in self.desired.port_sets[name] for name in grant.port_sets
        )

    def _check(self, desired: DesiredPolicies) -> None:
        """Raise what a kernel would: a name that leads nowhere."""
        grants = [grant for policy in desired.policies.values() for grant in policy]
        named: list[tuple[Iterable[object], Iterable[object]]] = [
            ((policy for policies in desired.isolated.values() for policy in policies), desired.policies),
            ((name for grant in grants for name in grant.peers), desired.addresses),
            ((name for grant in grants for name in grant.port_sets), desired.port_sets),
        ]
        for names, known in named:
            missing = set(names) - set(known)
            if missing:
                raise NetworkError(f"nothing is named {missing.pop()}")
