"""Resolves the DNS names of ExternalName Services that Ingresses use as backends.

A name that resolves to a pod or Service address is rejected. The proxy connects from its node's address, so
such a name would let any namespace bypass the NetworkPolicies and allow lists of another (CVE-2021-25740).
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
from edgekube.lib.tasks import time_limit

LOOKUP_TIMEOUT_SECONDS = 3.0
"""The time limit for resolving all names."""
POD_RANGES_SECONDS = 120.0
"""The time for which the pod CIDRs of the Nodes are cached."""

Resolve = Callable[[str, int], Awaitable[str]]
"""A function that resolves a host and port to an address that users are allowed to reach.

It raises EdgekubeError if there is no such address.
"""


class ExternalNames:
    """Resolves the DNS names of ExternalName Services, starting with the least recently queried.

    The names are resolved one after another. If a lookup fails, the name keeps its previous address.
    Addresses in `cluster_cidrs` are rejected, which also covers the pod addresses of nodes that join later.
    """

    def __init__(self, client: Client, resolve: Resolve | None, *, cluster_cidrs: Iterable[str] = ()) -> None:
        self._cluster_ranges = [ip_network(cidr.strip(), strict=False) for cidr in cluster_cidrs]
        self._queried_at: dict[str, float] = {}
        self._client = client
        self._resolve = resolve
        self._known: dict[str, str] = {}
        self._pod_ranges: list[IPv4Network | IPv6Network] = []
        self._listed_at = -math.inf

    async def look_up(self, names: Collection[str], services: Iterable[core_v1.Service]) -> dict[str, str]:
        """Resolve the DNS names of ExternalName Services, and return their IP addresses by name.

        Only addresses outside the cluster are returned.

        Raises:
            StatusError: The Nodes cannot be listed.
        """
        known = self._known = {name: at for name, at in self._known.items() if name in names}
        queried_at = self._queried_at = {name: self._queried_at.get(name, -math.inf) for name in names}
        if self._resolve is None or not names:
            return {}
        with contextlib.suppress(TimeoutError):
            async with time_limit(LOOKUP_TIMEOUT_SECONDS):
                for name in sorted(names, key=queried_at.__getitem__):
                    queried_at[name] = asyncio.get_running_loop().time()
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
