"""Find the addresses of the node's HTTP proxies, whose traffic counts against the data budget."""

import asyncio
import socket
from collections.abc import Mapping
from contextlib import suppress

from edgekube.lib.tasks import time_limit

LOOKUP_SECONDS = 2.0
REFRESH_SECONDS = 600.0


class ProxyAddresses:
    """Resolves the proxies in the environment variables. It does so rarely, to save traffic."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._addresses: dict[tuple[str, int], set[str]] = {}
        self._refresh_at = 0.0
        if not any(name.upper().endswith("_PROXY") for name in environment):
            return
        from edgekube.host.runtime.registry.http_proxy import ProxySettings  # noqa: PLC0415 - few nodes need it

        # An invalid proxy carries no traffic, and its users report it.
        with suppress(ValueError):
            settings = ProxySettings.from_environment(environment)
            self._addresses = {
                (each.host, each.port): set() for each in (settings.https, settings.http) if each
            }

    async def current(self) -> set[tuple[str, int]]:
        """Return the addresses and ports. A proxy keeps its last addresses while its lookup fails."""
        loop = asyncio.get_running_loop()
        if loop.time() >= self._refresh_at or not all(self._addresses.values()):
            self._refresh_at = loop.time() + REFRESH_SECONDS
            for proxy in self._addresses:
                with suppress(OSError, UnicodeError):
                    async with time_limit(LOOKUP_SECONDS):
                        found = await loop.getaddrinfo(*proxy, type=socket.SOCK_STREAM)
                    self._addresses[proxy] = {str(each[4][0]).partition("%")[0] for each in found}
        return {(address, port) for (_, port), addresses in self._addresses.items() for address in addresses}
