"""In-memory implementations of the network interfaces for tests.

Pods get IP addresses but no network devices. Service rules are stored in a dictionary that tests can query,
and are not programmed into the kernel.
"""

import asyncio
import random
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from ipaddress import IPv4Network, ip_address, ip_network

from edgekube.host.network.base import (
    UNLIMITED,
    Attachment,
    Backend,
    Bandwidth,
    ConntrackUsage,
    ForwardingRule,
    Frontend,
    NetworkError,
    NodeAddress,
    Peer,
    TrafficCounters,
)
from edgekube.host.network.pods.ipam import next_free_address


class MemoryPodNetwork:
    """An in-memory fake of the PodNetwork and PeerRoutes interfaces.

    The pods' gateway has the first IP address in `pod_cidr`.
    """

    def __init__(self, pod_cidr: str = "10.244.0.0/24") -> None:
        self._network = IPv4Network(pod_cidr)
        self._pods: dict[str, Attachment] = {}
        self._last_address = ""
        self.sysctls: dict[str, Mapping[str, str]] = {}
        """The sysctls that each pod requested, by pod UID."""
        self.bandwidths: dict[str, Bandwidth] = {}
        """The bandwidth limits of each pod, by pod UID."""
        self.loopbacks: dict[str, bool] = {}
        """Whether the node's 127.0.0.0/8 may be forwarded to the pod, by pod UID."""
        self.peers: Mapping[str, Peer] = {}
        self.own = ""
        """The name by which peers know this node."""

    async def prepare(self) -> None:
        """Do nothing, because the fake pod network needs no setup."""

    async def reserve(self, uid: str) -> Attachment:
        """Reserve an IP address for a pod."""
        if uid not in self._pods:
            taken = {str(self._network[1]), *(pod.address for pod in self._pods.values())}
            self._last_address = next_free_address(self._network, taken, self._last_address)
            self._pods[uid] = Attachment(uid, f"/run/netns/ek-{uid}", self._last_address, "")
        return self._pods[uid]

    async def attach(
        self,
        uid: str,
        hostname: str,
        *,
        sysctls: Mapping[str, str],
        bandwidth: Bandwidth = UNLIMITED,
        loopback: bool = False,
    ) -> Attachment:
        """Give a pod an IP address and record its network settings.

        Args:
            uid: The pod's UID.
            hostname: Ignored by the fake.
            loopback: Whether the node's 127.0.0.0/8 may be forwarded to the pod.
        """
        del hostname
        await self.reserve(uid)
        self.sysctls[uid] = dict(sysctls)
        self.bandwidths[uid] = bandwidth
        self.loopbacks[uid] = loopback
        return self._pods[uid]

    async def detach(self, uid: str) -> None:
        """Release a pod's IP address and discard its settings."""
        self._pods.pop(uid, None)
        self.sysctls.pop(uid, None)
        self.bandwidths.pop(uid, None)
        self.loopbacks.pop(uid, None)

    async def list(self) -> Sequence[Attachment]:
        """Return the network attachment, including the IP address, of each pod."""
        return list(self._pods.values())

    async def traffic(self, uid: str) -> TrafficCounters:
        """Return zero traffic counters for a pod, because the fake network carries no packets."""
        if uid not in self._pods:
            raise NetworkError(f"pod {uid} has no interface")
        return TrafficCounters(0, 0, 0, 0)

    async def set_peers(self, peers: Mapping[str, Peer], *, own: str = "") -> None:
        """Store the other nodes to which pod traffic would be routed, so that tests can inspect them."""
        self.peers = dict(peers)
        self.own = own

    async def restore(self) -> None:
        """Do nothing, because the fake has no kernel state to restore."""

    async def clear(self) -> None:
        """Remove all pods and all routes to other nodes from the fake network."""
        self._pods.clear()
        self.peers = {}


class MemoryHostAddresses:
    """A fake source of the node's IP addresses, which returns the addresses that the test sets."""

    def __init__(self, addresses: Iterable[NodeAddress] = ()) -> None:
        self._addresses = tuple(addresses)
        self._changed = asyncio.Event()

    def set(self, addresses: Iterable[NodeAddress]) -> None:
        """Replace the node's fake IP addresses, and wake up the task that is waiting for a change."""
        self._addresses = tuple(addresses)
        self._changed.set()

    async def changed(self) -> None:
        """Wait until the test changes the node's IP addresses by calling `set`."""
        await self._changed.wait()
        self._changed.clear()

    async def addresses(self) -> Sequence[NodeAddress]:
        """Return the node's IP addresses, as set by the test."""
        return self._addresses

    def close(self) -> None:
        """Do nothing, because the fake holds no resources."""


class MemoryServiceRules:
    """In-memory ServiceRules. Tests call `connect` to see which backend a new connection would get."""

    def __init__(
        self, cluster_cidr: str = "10.244.0.0/16", *, cluster_cidr6: str = "fd00:10:244::/48"
    ) -> None:
        self._clusters = (ip_network(cluster_cidr), ip_network(cluster_cidr6))
        self._random = random.Random(0)  # noqa: S311 - not used for security
        self.rules: dict[Frontend, ForwardingRule] = {}
        self.transactions = 0
        """The number of atomic updates that have been applied."""
        self.tracked = ConntrackUsage(0, 65536)
        self._connecting: Callable[[Frontend], None] = lambda _frontend: None
        self._round_robin_counters: dict[Frontend, int] = {}
        self._affinities: dict[tuple[Frontend, str], tuple[Backend, float]] = {}
        self._intact = False

    async def replace(self, rules: Mapping[Frontend, ForwardingRule]) -> None:
        """Replace all Service forwarding rules."""
        self.rules = dict(rules)
        self._round_robin_counters.clear()
        self._affinities.clear()
        self._intact = True
        self.transactions += 1

    async def change(self, put: Mapping[Frontend, ForwardingRule], drop: Collection[Frontend]) -> None:
        """Add or replace the Service rules in `put`, and remove those in `drop`."""
        absent = [frontend for frontend in drop if frontend not in self.rules]
        if absent or not self._intact:
            raise NetworkError(f"no rule for {absent[0]}" if absent else "the rules are gone")
        for frontend in drop:
            del self.rules[frontend]
        self.rules |= put
        for frontend in (*put, *drop):
            self._round_robin_counters.pop(frontend, None)
        self.transactions += 1

    async def intact(self) -> bool:
        """Return whether the Service rules are installed and `flush` has not deleted them."""
        return self._intact

    async def watch(self, connecting: Callable[[Frontend], None]) -> None:
        """Register a callback for simulated new connections to Services.

        The callback runs only for Service rules that have `watched` set.
        """
        self._connecting = connecting

    async def conntrack_usage(self) -> ConntrackUsage:
        """Return the simulated usage of the conntrack table, which tests set through `tracked`."""
        return self.tracked

    async def clear(self) -> None:
        """Remove all Service forwarding rules."""
        self.flush()

    def flush(self) -> None:
        """Simulate another program deleting all Service forwarding rules from the kernel."""
        self.rules = {}
        self._intact = False

    def connect(self, frontend: Frontend, *, client: str = "192.0.2.1", now: float = 0.0) -> Backend | None:
        """Simulate a new connection and return its backend, or None if the connection is refused.

        Args:
            frontend: The Service address to connect to.
            client: The source IP address. An address in the cluster CIDR counts as a pod.
            now: The current time in seconds, used for session affinity.

        Raises:
            KeyError: The frontend does not exist.
            TimeoutError: The packets would be dropped.
        """
        rule = self.rules[frontend]
        address = ip_address(client)
        if rule.watched:
            self._connecting(frontend)
        if rule.source_ranges and not any(address in ip_network(cidr) for cidr in rule.source_ranges):
            raise TimeoutError(f"{client} is not in the allowed source ranges")
        backends = (
            rule.internal_backends
            if rule.internal_backends and any(address in cidr for cidr in self._clusters)
            else rule.backends
        )
        if not backends:
            if rule.drop_without_backends:
                raise TimeoutError("the connection is dropped, because the rule has no backends")
            return None
        previous, expires_at = self._affinities.get((frontend, client), (None, 0.0))
        if rule.affinity_seconds and previous in backends and now < expires_at:
            chosen = previous
        elif rule.random:
            chosen = self._random.choice(backends)
        else:
            counter = self._round_robin_counters.get(frontend, 0)
            self._round_robin_counters[frontend] = counter + 1
            chosen = backends[counter % len(backends)]
        self._affinities[frontend, client] = (chosen, now + rule.affinity_seconds)
        return chosen
