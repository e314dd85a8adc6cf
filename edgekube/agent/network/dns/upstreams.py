"""Select the upstream DNS servers for names outside the cluster.

By default, these are the node's own DNS servers. The ConfigMap kube-system/edgekube-dns can override them,
with the same keys as kube-dns:

- `stubDomains` is a JSON object that maps domains to lists of servers.
- `upstreamNameservers` is a JSON list of servers.

A server is written as `address`, `address:port` or `[IPv6 address]:port`.
"""

import logging
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Any

from edgekube.agent.network.dns.forwarder import Forwarder, ServerAddress
from edgekube.agent.network.dns.message import Name
from edgekube.api.edge.dns import DNS_CONFIG
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.decoding import decode_json
from edgekube.lib.problems import Problem

log = logging.getLogger(__name__)

STUBS = "stubDomains"
UPSTREAMS = "upstreamNameservers"


class InvalidUpstreamConfig(EdgekubeError):
    """The DNS ConfigMap or a server address is invalid."""


@dataclass(frozen=True, slots=True)
class UpstreamConfig:
    """The parsed contents of the ConfigMap that sets upstream DNS servers and stub domains."""

    stubs: Mapping[Name, tuple[ServerAddress, ...]] = field(default_factory=dict)
    servers: tuple[ServerAddress, ...] = ()
    """The servers for names outside all stub domains. If it is empty, the node's own servers are used."""


def parse_server_address(text: str) -> ServerAddress:
    """Parse a server address into an IP address and a port, which defaults to 53.

    Raises:
        InvalidUpstreamConfig: The address or the port is invalid.
    """
    host, port = _split(text.strip())
    try:
        server = str(ip_address(host)), int(port or "53")
    except ValueError as error:
        raise InvalidUpstreamConfig(f"{text!r} is not an IP address with an optional port") from error
    if not 0 < server[1] < 65536:
        raise InvalidUpstreamConfig(
            f"invalid DNS server address {text!r}: the port must be between 1 and 65535"
        )
    return server


def _split(text: str) -> tuple[str, str]:
    if text.startswith("["):
        host, end, port = text[1:].partition("]")
        return (host, port[1:]) if end and port[:1] in {"", ":"} else ("", "")
    if text.count(":") > 1:
        return text, ""
    host, _, port = text.partition(":")
    return host, port


def parse_config(data: Mapping[str, str]) -> UpstreamConfig:
    """Parse the data of the ConfigMap that sets upstream DNS servers and stub domains.

    Raises:
        InvalidUpstreamConfig: A value is invalid.
    """
    stubs = _json(data, STUBS, dict)
    return UpstreamConfig(
        {_domain(name): _servers(f"{STUBS}: {name}", servers) for name, servers in stubs.items()},
        _servers(UPSTREAMS, _json(data, UPSTREAMS, list)),
    )


def _json(data: Mapping[str, str], key: str, kind: type) -> Any:
    try:
        found = decode_json(data.get(key) or "null")
    except ValueError as error:
        raise InvalidUpstreamConfig(f"{key} is not JSON: {error}") from error
    if found is not None and not isinstance(found, kind):
        raise InvalidUpstreamConfig(f"{key} must be a JSON {'object' if kind is dict else 'list'}")
    return kind() if found is None else found


def _servers(label: str, value: object) -> tuple[ServerAddress, ...]:
    if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
        raise InvalidUpstreamConfig(f"{label}: must be a list of strings")
    return tuple(map(parse_server_address, value))


def _domain(text: str) -> Name:
    labels = tuple(text.strip(".").lower().split("."))
    if not all(labels):
        raise InvalidUpstreamConfig(f"{STUBS}: {text!r} is not a valid domain")
    return labels


class Upstreams:
    """The DNS forwarders: one for each stub domain, and a default for all other names.

    Queries are never forwarded to `own`, the addresses of this DNS server.
    """

    def __init__(self, servers: Sequence[ServerAddress], own: Collection[ServerAddress]) -> None:
        self._defaults = tuple(servers)
        self._own = frozenset(own)
        self._desired = UpstreamConfig()
        self._mistakes: list[Problem] = []
        self._stubs: dict[Name, Forwarder] = {}
        self._default_forwarder = self._forwarder(self._defaults)

    def forwarder_for(self, name: Name) -> Forwarder:
        """Return the forwarder of the longest matching stub domain, or the default forwarder."""
        if self._stubs:
            for start in range(len(name)):
                stub = self._stubs.get(name[start:])
                if stub is not None:
                    return stub
        return self._default_forwarder

    def set_defaults(self, servers: Sequence[ServerAddress]) -> None:
        """Replace the default upstream DNS servers, which apply if the DNS ConfigMap lists none."""
        if tuple(servers) == self._defaults:
            return  # A new forwarder would lose the cached responses.
        log.info("the name servers are %s", ", ".join(address for address, _port in servers))
        self._defaults = tuple(servers)
        if not self._desired.servers:
            self._default_forwarder = self._forwarder(self._defaults)

    def config_changed(self, old: core_v1.ConfigMap | None, new: core_v1.ConfigMap | None) -> None:
        """Apply a change of the DNS ConfigMap.

        Changes of other ConfigMaps are ignored, and so is a DNS ConfigMap with invalid contents.
        """
        meta = (new or old or core_v1.ConfigMap()).metadata
        if Key(meta.namespace, meta.name) != DNS_CONFIG:
            return
        try:
            desired = parse_config(new.data) if new is not None else UpstreamConfig()
        except InvalidUpstreamConfig as error:
            message = f"The ConfigMap {DNS_CONFIG} is invalid, so the previous servers stay in use: {error}"
            self._mistakes = [Problem(reason="DnsSettingsInvalid", message=message)]
            return
        self._mistakes = []
        if desired == self._desired:
            return
        self._desired = desired
        # Create new forwarders, because the cached responses may come from servers that are no longer used.
        self._stubs = {name: self._forwarder(servers) for name, servers in desired.stubs.items()}
        self._default_forwarder = self._forwarder(desired.servers or self._defaults)

    async def find_problems(self) -> list[Problem]:
        """Return the problems of the DNS ConfigMap and of the upstream servers that pods use."""
        found = list(self._mistakes)
        for forwarder in (self._default_forwarder, *self._stubs.values()):
            if servers := await forwarder.find_failing(is_recursive=forwarder is self._default_forwarder):
                message = f"The DNS queries of pods get an error or no response from {', '.join(servers)}."
                found.append(Problem(reason="UpstreamDnsFailing", message=message))
        return found

    def _forwarder(self, servers: Sequence[ServerAddress]) -> Forwarder:
        return Forwarder([server for server in servers if server not in self._own])
