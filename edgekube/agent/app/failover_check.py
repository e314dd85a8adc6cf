"""Checks that this node could use another server if its current one failed.

A node uses only one server at a time, so a firewall that is open on only one of three servers would otherwise
go unnoticed until that server fails. The check opens TCP connections and sends no data.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence

from edgekube.agent.link.link import NodeLink
from edgekube.api.edge.budgets import is_metered
from edgekube.api.edge.servers import BROKER_PORT_NAME, SERVERS_SLICE
from edgekube.api.resource import Key
from edgekube.lib.health_checks import keep_reporting
from edgekube.lib.net.port_check import accepts_connections
from edgekube.lib.problems import Problem, merged
from edgekube.lib.tasks import gather

PORTS = {SERVERS_SLICE: BROKER_PORT_NAME, Key("default", "kubernetes"): "https"}
"""The ports that nodes need, as their names in the EndpointSlices of the servers."""
MIN_SERVERS = 3
"""A smaller cluster does not survive the loss of a server."""
INTERVAL_SECONDS = 45.0
SECONDS_PER_NODE = 1.0
"""The interval grows with the fleet, so that a server's port receives at most one check per second."""
METERED_INTERVAL_SECONDS = 3600.0
GRACE_SECONDS = 30.0
MAX_RECHECK_SECONDS = 300.0
"""The longest interval after a failed check. It starts short, so that a brief fault is not reported."""


def plan_problems(addresses: Sequence[str], reached: Mapping[int, Sequence[str]]) -> Iterator[Problem]:
    """Yield a problem for each port on which the node has reached fewer than two of the servers."""
    for port, found in reached.items():
        if len(found) < 2:
            others = " or ".join(each for each in addresses if each not in found)
            yield Problem(reason="FailoverBlocked", message=f"It cannot reach TCP port {port} on {others}.")


class FailoverCheck:
    """The loop that reports the problem FailoverBlocked. It sends nothing in a cluster with one server.

    Args:
        broker_address: Returns the IP address to which the node is connected, or "".
    """

    def __init__(
        self,
        link: NodeLink,
        node_name: str,
        *,
        broker_address: Callable[[], str],
        accepts: Callable[[str, int], Awaitable[bool]] = accepts_connections,
    ) -> None:
        self._link = link
        self._node_name = node_name
        self._broker_address = broker_address
        self._accepts = accepts
        self._found: Sequence[Problem] = ()
        self._checked_at = -math.inf
        self._checked_servers: object = None
        self._failing_since = math.inf
        self._is_outdated = False

    async def run(self) -> None:
        """Check the servers' ports periodically, and whenever the list of servers changes, until canceled."""
        await keep_reporting(self._find, grace_seconds=GRACE_SECONDS)

    async def _find(self) -> Sequence[Problem]:
        if not self._link.in_sync:
            return self._keep_confirmed()
        now = asyncio.get_running_loop().time()
        addresses, ports = self._servers()
        is_due = self._is_outdated or now - self._checked_at >= self._interval_seconds()
        if is_due or (addresses, ports) != self._checked_servers:
            found = await self._check(addresses, ports)
            if found is None:
                return self._keep_confirmed()
            self._found = found
            self._failing_since = min(self._failing_since, now) if self._found else math.inf
            self._checked_at = now
            self._checked_servers = (addresses, ports)
            self._is_outdated = False
        return self._found

    def _keep_confirmed(self) -> Sequence[Problem]:
        """Return the confirmed problems during an outage, and check again after it."""
        self._is_outdated |= bool(self._found)
        # A single failed check may have seen only the start of this outage.
        if self._checked_at - self._failing_since < GRACE_SECONDS:
            self._found = ()
            self._failing_since = math.inf
        return self._found

    async def _check(self, addresses: Sequence[str], ports: Sequence[int]) -> Sequence[Problem] | None:
        """Return the problems, or None if the node seems to be offline."""
        results = await gather(*(self._reach_two(addresses, port) for port in ports))
        if ports and not any(results):
            broker = self._broker_address()
            if broker and broker not in addresses:
                return ()  # The node uses a forwarded port or a proxy, which chooses the server.
            # A connection that is older than a firewall rule still works.
            if not broker or not await self._link.requests.is_answered():
                return None
        return merged(plan_problems(addresses, dict(zip(ports, results, strict=True))))

    def _servers(self) -> tuple[list[str], list[int]]:
        """Return the addresses of all servers, including those that are offline, and the ports to check."""
        slices = self._link.cache.endpoint_slices
        servers = slices.get(SERVERS_SLICE)
        addresses = (
            sorted(address for each in servers.endpoints for address in each.addresses) if servers else []
        )
        ports = [
            each.port
            for key, name in PORTS.items()
            if (found := slices.get(key))
            for each in found.ports
            if each.name == name and each.port
        ]
        return addresses, ports if len(addresses) >= MIN_SERVERS else []

    def _interval_seconds(self) -> float:
        nodes = self._link.cache.nodes
        node = nodes.get(Key("", self._node_name))
        interval = max(INTERVAL_SECONDS, SECONDS_PER_NODE * len(nodes))
        if node is not None and is_metered(node.metadata.annotations):
            interval = METERED_INTERVAL_SECONDS
        if self._found:
            return min(interval, (self._checked_at - self._failing_since) / 2, MAX_RECHECK_SECONDS)
        return interval

    async def _reach_two(self, addresses: Sequence[str], port: int) -> list[str]:
        reached: list[str] = []
        for address in addresses:
            if len(reached) < 2 and await self._accepts(address, port):
                reached.append(address)
        return reached
