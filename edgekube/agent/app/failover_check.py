"""Checks that this node could use another server if its current one failed.

A node uses only one server at a time, so a firewall that is open on only one of three servers would otherwise
go unnoticed until that server fails. The check opens TCP connections and sends no data.
"""

import asyncio
import math
import socket
import struct
from collections.abc import Awaitable, Callable, Sequence

from edgekube.agent.link.link import NodeLink
from edgekube.api.edge.budgets import is_metered
from edgekube.api.edge.servers import BROKER_PORT_NAME, SERVERS_SLICE
from edgekube.api.resource import Key
from edgekube.lib.health_checks import keep_reporting
from edgekube.lib.net.hosts import socket_family
from edgekube.lib.problems import Problem, merged
from edgekube.lib.tasks import time_limit

PORTS = {SERVERS_SLICE: BROKER_PORT_NAME, Key("default", "kubernetes"): "https"}
"""The EndpointSlices that list the servers, each with the name of the port that nodes need."""
MIN_SERVERS = 3
"""A smaller cluster does not survive the loss of a server."""
INTERVAL_SECONDS = 45.0
SECONDS_PER_NODE = 1.0
"""The interval grows with the fleet, so that a server's port receives at most one check per second."""
METERED_INTERVAL_SECONDS = 3600.0
GRACE_SECONDS = 30.0
MAX_RECHECK_SECONDS = 300.0
"""The longest interval after a failed check. It starts short, so that a brief fault is not reported."""
CONNECT_SECONDS = 5.0


async def accepts_connections(address: str, port: int) -> bool:
    """Return whether a TCP connection to an IP address succeeds."""
    try:
        with socket.socket(socket_family(address)) as client:
            client.setblocking(False)  # noqa: FBT003 - the argument is positional only
            # End with a reset. After an orderly close, Mosquitto would write a TLS error to the SD card.
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            async with time_limit(CONNECT_SECONDS):
                await asyncio.get_running_loop().sock_connect(client, (address, port))
    except OSError:
        return False
    return True


def plan_problem(addresses: Sequence[str], reached: Sequence[str], *, port: int) -> Problem | None:
    """Return a problem if the node depends on a single server.

    A node that reaches none at its own address uses a forwarded port or a proxy, which chooses the server.
    """
    if len(reached) != 1:
        return None
    others = ", ".join(each for each in addresses if each not in reached)
    message = f"It reaches TCP port {port} only on the server {reached[0]}, and not on {others}."
    return Problem(reason="FailoverBlocked", message=message)


class FailoverCheck:
    """The loop that reports the problem FailoverBlocked. It sends nothing in a cluster with one server."""

    def __init__(
        self,
        link: NodeLink,
        node_name: str,
        *,
        accepts: Callable[[str, int], Awaitable[bool]] = accepts_connections,
    ) -> None:
        self._link = link
        self._node_name = node_name
        self._accepts = accepts
        self._found: Sequence[Problem] = ()
        self._checked_at = -math.inf
        self._checked_servers: dict[int, list[str]] = {}
        self._failing_since = math.inf

    async def run(self) -> None:
        """Check the servers' ports periodically, and whenever the list of servers changes, until canceled."""
        await keep_reporting(self._find, grace_seconds=GRACE_SECONDS)

    async def _find(self) -> Sequence[Problem]:
        if not self._link.in_sync:
            return ()
        now = asyncio.get_running_loop().time()
        servers = self._servers()
        if servers != self._checked_servers or now - self._checked_at >= self._interval_seconds():
            found = [await self._check(addresses, port) for port, addresses in servers.items()]
            self._found = merged(filter(None, found))
            self._failing_since = min(self._failing_since, now) if self._found else math.inf
            self._checked_at = now
            self._checked_servers = servers
        return self._found

    def _servers(self) -> dict[int, list[str]]:
        """Return the addresses of the servers by port."""
        servers = {}
        for key, port_name in PORTS.items():
            if found := self._link.cache.endpoint_slices.get(key):
                addresses = sorted(address for each in found.endpoints for address in each.addresses)
                for each in found.ports:
                    if each.name == port_name and each.port and len(addresses) >= MIN_SERVERS:
                        servers[each.port] = addresses
        return servers

    def _interval_seconds(self) -> float:
        nodes = self._link.cache.nodes
        node = nodes.get(Key("", self._node_name))
        interval = max(INTERVAL_SECONDS, SECONDS_PER_NODE * len(nodes))
        if node is not None and is_metered(node.metadata.annotations):
            interval = METERED_INTERVAL_SECONDS
        if self._found:
            return min(interval, (self._checked_at - self._failing_since) / 2, MAX_RECHECK_SECONDS)
        return interval

    async def _check(self, addresses: Sequence[str], port: int) -> Problem | None:
        reached: list[str] = []
        for address in addresses:
            if len(reached) < 2 and await self._accepts(address, port):
                reached.append(address)
        return plan_problem(addresses, reached, port=port)
