"""Addresses and ports in a Service's spec, and which of them it needs."""

import ipaddress
from collections.abc import Sequence
from typing import Any

from edgekube.lib.json_types import JsonObject

HEADLESS = "None"


def spec_of(service: JsonObject) -> dict[str, Any]:
    """Return its spec."""
    return service.get("spec") or {}


def addresses_of(service: JsonObject) -> Sequence[str]:
    """Return its cluster IPs in canonical form (RFC 5952)."""
    spec = spec_of(service)
    every = spec.get("clusterIPs") or (spec.get("clusterIP", ""),)
    return [canonical(address) for address in every if address and address != HEADLESS]


def canonical(address: str) -> str:
    """Return an address in canonical form; invalid ones unchanged."""
    try:
        return str(ipaddress.ip_address(address))
    except ValueError:
        return address


def ports_of(service: JsonObject) -> Sequence[int]:
    """Return its node ports, that for health checks too."""
    spec = spec_of(service)
    ports = [port["nodePort"] for port in spec.get("ports") or () if port.get("nodePort")]
    health = spec.get("healthCheckNodePort")
    return [*ports, health] if health else ports


def needs_node_ports(spec: JsonObject) -> bool:
    """Whether every port gets a node port."""
    kind = spec.get("type")
    return kind == "NodePort" or (kind == "LoadBalancer" and spec.get("allocateLoadBalancerNodePorts", True))
