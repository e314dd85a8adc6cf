"""Load balancer of a Service as the provider gets it, and the node that announces its addresses. Pure."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from hashlib import blake2b
from ipaddress import ip_address, ip_network
from typing import Any

from edgekube.api.edge.machine_ports import MACHINE_PORTS
from edgekube.api.helpers.annotations import ANNOUNCED_BY_ANNOTATION
from edgekube.api.types import core_v1, discovery_v1, meta_v1
from edgekube.api.validation.networking.service_traffic import SOURCE_RANGES
from edgekube.cloud.base import CloudNode, LoadBalancer, LoadBalancerStatus
from edgekube.control.writer import metadata_patch
from edgekube.controllers.nodes.health import is_node_ready

FINALIZER = "service.kubernetes.io/load-balancer-cleanup"
VOLUME_FINALIZER = "cloud.edgekube.io/volume"
CLASS_PREFIX = "edgekube.io/"
EXCLUDED = "node.kubernetes.io/exclude-from-external-load-balancers"
_ORDER = {"ExternalIP": 0, "InternalIP": 1}
_LAN_PREFIX_LENGTHS = {4: 24, 6: 64}
"""Prefix lengths taken for a LAN, since the nodes' netmasks are unknown here."""


def wants_load_balancer(service: core_v1.Service, provider: str) -> bool:
    """Tell whether this provider should have a load balancer for the Service."""
    spec = service.spec
    mine = spec.load_balancer_class in {None, "", CLASS_PREFIX + provider, CLASS_PREFIX + "edge"}
    return spec.type == "LoadBalancer" and mine and not service.metadata.deletion_timestamp


def load_balancer_of(service: core_v1.Service) -> LoadBalancer:
    """Return the load balancer that the Service asks for."""
    meta = service.metadata
    spec = service.spec
    ingress = service.status.load_balancer.ingress if service.status.load_balancer else ()
    ranges = ",".join(spec.load_balancer_source_ranges) or meta.annotations.get(SOURCE_RANGES, "")
    return LoadBalancer(
        uid=meta.uid,
        name=f"{meta.namespace}/{meta.name}",
        ports=frozenset((port.protocol or "TCP", port.port) for port in spec.ports),
        ip_families=spec.ip_families or ("IPv4",),
        requested_ip=spec.load_balancer_ip,
        annotations=meta.annotations,
        current_ips=tuple(item.ip for item in ingress if item.ip),
        node_ports={(port.protocol or "TCP", port.port): port.node_port or 0 for port in spec.ports},
        source_ranges=tuple(ranges.replace(",", " ").split()),
        provider=(spec.load_balancer_class or "").removeprefix(CLASS_PREFIX),
    )


def finalizer_patch(meta: meta_v1.ObjectMeta, *, present: bool, **more: Any) -> dict[str, Any]:
    """Return the merge patch that adds or removes VOLUME_FINALIZER."""
    names = [name for name in meta.finalizers if name != VOLUME_FINALIZER] + [VOLUME_FINALIZER] * present
    return metadata_patch(meta.uid, finalizers=names or None, resourceVersion=meta.resource_version, **more)


def server_addresses(slices: Iterable[discovery_v1.EndpointSlice]) -> frozenset[str]:
    """Return the addresses of API servers, from the EndpointSlices of the Service `kubernetes`."""
    return frozenset(address for item in slices for end in item.endpoints for address in end.addresses)


def reserve_ports(
    nodes: Iterable[CloudNode], servers: Collection[str], server_ports: Collection[int]
) -> list[CloudNode]:
    """Return the nodes with the ports they need themselves; the API's and broker's on servers."""
    found = []
    for node in nodes:
        ports = MACHINE_PORTS.union(server_ports if set(node.addresses) & set(servers) else ())
        found.append(replace(node, reserved_ports=frozenset(("TCP", port) for port in ports)))
    return found


def cloud_node(node: core_v1.Node) -> CloudNode:
    """Return a node as the provider gets it."""
    known = [a for a in node.status.addresses if a.type in _ORDER and _is_machine_address(a.address)]
    addresses = sorted(known, key=lambda address: _ORDER[address.type])
    return CloudNode(
        name=node.metadata.name,
        addresses=tuple(dict.fromkeys(a.address for a in addresses)),
        provider_id=node.spec.provider_id,
        labels=node.metadata.labels,
    )


def _is_machine_address(text: str) -> bool:
    """Tell whether other machines could reach a node there: it may report any text."""
    try:
        address = ip_address(text)
    except ValueError:
        return False
    special = address.is_unspecified or address.is_loopback or address.is_multicast or address.is_reserved
    return not (special or "%" in text or getattr(address, "ipv4_mapped", None))


def target_nodes(
    service: core_v1.Service, nodes: Iterable[core_v1.Node], slices: Iterable[discovery_v1.EndpointSlice]
) -> list[CloudNode]:
    """Return the nodes to balance to: ready ones; with externalTrafficPolicy Local only those with endpoints."""
    near = _serving(slices) if service.spec.external_traffic_policy == "Local" else None
    return [
        cloud_node(node)
        for node in sorted(nodes, key=lambda node: node.metadata.name)
        if is_node_ready(node)
        and EXCLUDED not in node.metadata.labels
        and not node.metadata.deletion_timestamp
        and (near is None or node.metadata.name in near)
    ]


def _serving(slices: Iterable[discovery_v1.EndpointSlice]) -> Collection[str]:
    return {
        endpoint.node_name
        for item in slices
        for endpoint in item.endpoints
        if endpoint.conditions is None or endpoint.conditions.ready is not False
    }


def choose_announcer(service: core_v1.Service, addresses: Sequence[str], nodes: Sequence[CloudNode]) -> str:
    """
    Return the node that announces the addresses: the current one if possible, or one chosen by rendezvous hashing.

    Hashing spreads the addresses of a failed node over the others.
    """
    neighbours = [node for node in nodes if _is_on_same_lan(node, addresses)] or list(nodes)
    names = {node.name for node in neighbours}
    now = service.metadata.annotations.get(ANNOUNCED_BY_ANNOTATION, "")
    if now in names:
        return now
    uid = service.metadata.uid
    return max(names, key=lambda name: blake2b(f"{uid} {name}".encode()).digest(), default="")


def _is_on_same_lan(node: CloudNode, addresses: Sequence[str]) -> bool:
    for text in addresses:
        address = ip_address(text)
        lan = ip_network(f"{address}/{_LAN_PREFIX_LENGTHS[address.version]}", strict=False)
        if any(ip_address(own) in lan for own in node.addresses):
            return True
    return False


def load_balancer_status(assigned: LoadBalancerStatus) -> core_v1.LoadBalancerStatus:
    """Return the Service's status.loadBalancer for what the provider assigned."""
    if assigned.hostname:
        return core_v1.LoadBalancerStatus(ingress=(core_v1.LoadBalancerIngress(hostname=assigned.hostname),))
    mode = "Proxy" if assigned.proxied else "VIP"
    return core_v1.LoadBalancerStatus(
        ingress=tuple(core_v1.LoadBalancerIngress(ip=address, ip_mode=mode) for address in assigned.addresses)
    )
