"""
Addresses of the externalNames that Ingresses lead to.

None is a pod's or a Service's. The proxy connects as its node, so any namespace would reach any other past
NetworkPolicies and allow-lists (CVE-2021-25740).
"""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Collection, Iterable
from ipaddress import IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network

from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.types import core_v1
from edgekube.client.typed import Client
from edgekube.lib.errors import EdgekubeError

LOOKUP_SECONDS = 3.0
"""For all names together."""
POD_RANGES_SECONDS = 120.0
"""Between two lists of the Nodes."""

Resolve = Callable[[str, int], Awaitable[str]]
"""Returns an address of a host, for a port, that users may send requests to; raises EdgekubeError."""


class ExternalNames:
    """Resolves names in turn; one without an answer keeps the address it had. `cluster_cidrs` cover nodes to come."""

    def __init__(self, client: Client, resolve: Resolve | None, *, cluster_cidrs: Iterable[str] = ()) -> None:
        self._cluster_ranges = [ip_network(cidr.strip(), strict=False) for cidr in cluster_cidrs]
        self._asked_at: dict[str, float] = {}
        self._client = client
        self._resolve = resolve
        self._known: dict[str, str] = {}
        self._pod_ranges: list[IPv4Network | IPv6Network] = []
        self._listed_at = -math.inf

    async def look_up(self, names: Collection[str], services: Iterable[core_v1.Service]) -> dict[str, str]:
        """Return the addresses that may be used, by name; raises StatusError."""
        known = self._known = {name: at for name, at in self._known.items() if name in names}
        asked_at = self._asked_at = {name: self._asked_at.get(name, -math.inf) for name in names}
        if self._resolve is None or not names:
            return {}
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LOOKUP_SECONDS):
                for name in sorted(names, key=asked_at.__getitem__):
                    asked_at[name] = asyncio.get_running_loop().time()
                    with contextlib.suppress(EdgekubeError):
                        known[name] = await self._resolve(name, 80)
        if (now := asyncio.get_running_loop().time()) >= self._listed_at + POD_RANGES_SECONDS:
            nodes = (await self._client.list(NODES)).items
            self._pod_ranges = [
                ip_network(cidr, strict=False) for node in nodes for cidr in node.spec.pod_cidrs
            ]
            self._listed_at = now
        cluster_ips = {address for service in services for address in service.spec.cluster_ips}
        return {name: at for name, at in known.items() if self._is_outside(at, cluster_ips)}

    def _is_outside(self, text: str, cluster_ips: Collection[str]) -> bool:
        address = ip_address(text)
        if isinstance(address, IPv6Address):
            address = address.ipv4_mapped or address
        return str(address) not in cluster_ips and not any(
            address in each for each in (*self._cluster_ranges, *self._pod_ranges)
        )
