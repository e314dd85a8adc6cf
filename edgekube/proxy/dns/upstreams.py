"""
Upstream DNS servers for names outside the cluster: the node's own, or those of the ConfigMap kube-system/edgekube-dns.

Its keys are kube-dns's: `stubDomains`, a JSON object of domains to lists of servers, and
`upstreamNameservers`, a JSON list of servers. A server is `address` or `address:port`, of IPv6 `[address]:port`.
"""

import logging
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Any

from edgekube.api.edge.dns import DNS_CONFIG
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.decoding import decode_json
from edgekube.proxy.dns.forwarder import Forwarder, ServerAddress
from edgekube.proxy.dns.message import Name

log = logging.getLogger(__name__)

STUBS = "stubDomains"
UPSTREAMS = "upstreamNameservers"


class InvalidUpstreamConfig(EdgekubeError):
    """The ConfigMap is invalid; `str()` says why."""


@dataclass(frozen=True, slots=True)
class UpstreamConfig:
    """The contents of the ConfigMap."""

    stubs: Mapping[Name, tuple[ServerAddress, ...]] = field(default_factory=dict)
    servers: tuple[ServerAddress, ...] = ()
    """For all other names; (): the node's own."""


def parse_server_address(text: str) -> ServerAddress:
    """Return address and port; raises BadUpstreams."""
    host, port = _split(text.strip())
    try:
        server = str(ip_address(host)), int(port or "53")
    except ValueError as error:
        raise InvalidUpstreamConfig(f"{text!r} is no IP address with or without a port") from error
    if not 0 < server[1] < 65536:
        raise InvalidUpstreamConfig(f"{text!r}: no such port")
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
    """Return what the ConfigMap's data says; raises BadUpstreams."""
    stubs = _json(data, STUBS, dict)
    return UpstreamConfig(
        {_domain(name): _servers(f"{STUBS}: {name}", given) for name, given in stubs.items()},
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


def _servers(what: str, given: object) -> tuple[ServerAddress, ...]:
    if not isinstance(given, list) or not all(isinstance(item, str) for item in given):
        raise InvalidUpstreamConfig(f"{what}: must be a list of strings")
    return tuple(map(parse_server_address, given))


def _domain(text: str) -> Name:
    labels = tuple(text.strip(".").lower().split("."))
    if not all(labels):
        raise InvalidUpstreamConfig(f"{STUBS}: {text!r} is no domain")
    return labels


class Upstreams:
    """Selects the forwarder for a name. Queries are never sent to `own`, the addresses of this server."""

    def __init__(self, servers: Sequence[ServerAddress], own: Collection[ServerAddress]) -> None:
        self._defaults = tuple(servers)
        self._own = frozenset(own)
        self._desired = UpstreamConfig()
        self._stubs: dict[Name, Forwarder] = {}
        self._others = self._forwarder(self._defaults)

    def of(self, name: Name) -> Forwarder:
        """Return the forwarder for a name: that of the longest matching stub domain, else the default."""
        if self._stubs:
            for start in range(len(name)):
                stub = self._stubs.get(name[start:])
                if stub is not None:
                    return stub
        return self._others

    def set_defaults(self, servers: Sequence[ServerAddress]) -> None:
        """Have others for the names that nobody else is named for."""
        self._defaults = tuple(servers)
        if not self._desired.servers:
            self._others = self._forwarder(self._defaults)

    def config_changed(self, old: core_v1.ConfigMap | None, new: core_v1.ConfigMap | None) -> bool:
        """Follow the ConfigMap; tells whether others are asked from now on. A bad one changes nothing."""
        meta = (new or old or core_v1.ConfigMap()).metadata
        if Key(meta.namespace, meta.name) != DNS_CONFIG:
            return False
        try:
            desired = parse_config(new.data) if new is not None else UpstreamConfig()
        except InvalidUpstreamConfig as error:
            log.warning(
                "ConfigMap %s is invalid, keeping the previous upstream servers: %s", DNS_CONFIG, error
            )
            return False
        if desired == self._desired:
            return False
        self._desired = desired
        # What was remembered may be another server's word.
        self._stubs = {name: self._forwarder(servers) for name, servers in desired.stubs.items()}
        self._others = self._forwarder(desired.servers or self._defaults)
        return True

    def _forwarder(self, servers: Sequence[ServerAddress]) -> Forwarder:
        return Forwarder([server for server in servers if server not in self._own])
