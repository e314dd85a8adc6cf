"""Table printers for Services, Endpoints and EndpointSlices."""

from datetime import datetime
from itertools import islice
from typing import Any

from edgekube.apiserver.printers.base import (
    AGE,
    NONE,
    UNSET,
    Printer,
    age,
    columns,
    join_truncated,
    labels,
    name,
    spec,
    status,
)
from edgekube.lib.json_types import JsonObject

PENDING = "<pending>"
SHOWN_ENDPOINTS = 3


def _external(service: JsonObject) -> str:
    addresses = [*(spec(service).get("externalIPs") or ())]
    kind = spec(service).get("type", "ClusterIP")
    if kind == "ExternalName":
        return str(spec(service).get("externalName", ""))
    if kind == "LoadBalancer":
        ingress = (status(service).get("loadBalancer") or {}).get("ingress") or ()
        addresses = [entry.get("ip") or entry.get("hostname", "") for entry in ingress] + addresses
        return ",".join(addresses) or PENDING
    return ",".join(addresses) or NONE


def _ports(service: JsonObject) -> str:
    texts = []
    for port in spec(service).get("ports") or ():
        node = f":{port['nodePort']}" if port.get("nodePort") else ""
        texts.append(f"{port['port']}{node}/{port.get('protocol', 'TCP')}")
    return ",".join(texts) or NONE


def service_cells(service: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a Service."""
    addresses = spec(service).get("clusterIPs") or [spec(service).get("clusterIP") or NONE]
    return [
        name(service),
        spec(service).get("type", "ClusterIP"),
        addresses[0] or NONE,
        _external(service),
        _ports(service),
        age(service, now),
        labels(spec(service).get("selector")),
    ]


def _endpoints(endpoints: JsonObject) -> str:
    """Format the first pairs of address and port, and count the others. There can be millions."""
    shown: list[str] = []
    total = 0
    for subset in endpoints.get("subsets") or ():
        addresses = [a["ip"] for a in subset.get("addresses") or ()]
        suffixes = [f":{p['port']}" for p in subset.get("ports") or ()] or [""]
        pairs = (address + suffix for suffix in suffixes for address in addresses)
        shown += islice(pairs, SHOWN_ENDPOINTS - len(shown))
        total += len(addresses) * len(suffixes)
    text = ",".join(shown) or NONE
    return f"{text} + {total - len(shown)} more..." if total > len(shown) else text


def endpoints_cells(endpoints: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for an Endpoints object."""
    return [name(endpoints), _endpoints(endpoints), age(endpoints, now)]


def slice_cells(endpoint_slice: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for an EndpointSlice."""
    ports = [str(p.get("port") or "*") for p in endpoint_slice.get("ports") or ()]
    addresses = [
        address for e in endpoint_slice.get("endpoints") or () for address in e.get("addresses") or ()
    ]
    ports_text = join_truncated(ports) if ports else UNSET
    return [
        name(endpoint_slice),
        endpoint_slice.get("addressType", ""),
        ports_text,
        join_truncated(addresses) if addresses else UNSET,
        age(endpoint_slice, now),
    ]


PRINTERS = {
    "services": Printer(
        columns("Type", "Cluster-IP", "External-IP", "Port(s)", AGE, wide=("Selector",)), service_cells
    ),
    "endpoints": Printer(columns("Endpoints", AGE), endpoints_cells),
    "endpointslices.discovery.k8s.io": Printer(
        columns("AddressType", "Ports", "Endpoints", AGE), slice_cells
    ),
}
