"""
Topology-aware hints: endpoints are assigned to zones in proportion to the zones' CPUs (KEP-2433).

Endpoints serve their own zone where possible; zones with too few get some from zones with more than their
share. If that would overload an endpoint by more than OVERLOAD_THRESHOLD, or a node lacks its zone or CPU, no
endpoint gets a hint.
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from edgekube.api import quantity
from edgekube.api.helpers.annotations import TOPOLOGY_HINTS_ANNOTATION, TOPOLOGY_MODE_ANNOTATION
from edgekube.api.types import core_v1, discovery_v1
from edgekube.controllers.endpoints.pod_endpoints import ZONE, PodEndpoint
from edgekube.controllers.nodes.health import is_node_ready

AUTO = frozenset({"Auto", "auto"})
OVERLOAD_THRESHOLD = 1.2
"""Load that an endpoint may get, relative to an even distribution."""
ROUNDING = 1e-9
CONTROL_PLANE_LABELS = ("node-role.kubernetes.io/control-plane", "node-role.kubernetes.io/master")


def is_topology_aware(service: core_v1.Service) -> bool:
    """Tell whether the Service has topology-mode Auto, which takes precedence over trafficDistribution."""
    annotations = service.metadata.annotations
    return annotations.get(TOPOLOGY_MODE_ANNOTATION, annotations.get(TOPOLOGY_HINTS_ANNOTATION, "")) in AUTO


def zone_cpu_ratios(nodes: Iterable[core_v1.Node]) -> Mapping[str, float]:
    """Return each zone's share of all CPUs; {} with a single zone or missing data."""
    cpu: Counter[str] = Counter()
    for node in nodes:
        if not is_node_ready(node) or not is_worker(node):
            continue
        zone = node.metadata.labels.get(ZONE, "")
        amount = allocatable_millicores(node)
        if not zone or not amount:
            return {}
        cpu[zone] += amount
    total = cpu.total()
    return {zone: amount / total for zone, amount in cpu.items()} if len(cpu) > 1 and total else {}


def is_worker(node: core_v1.Node) -> bool:
    """Tell whether the node's CPUs count: control plane nodes do not."""
    return not any(label in node.metadata.labels for label in CONTROL_PLANE_LABELS)


def allocatable_millicores(node: core_v1.Node) -> int:
    """Return a node's allocatable CPU in millicores; 0 while it is not ready."""
    amount = node.status.allocatable.get("cpu", "")
    return quantity.milli(amount) if amount and is_node_ready(node) else 0


def add_topology_hints(backends: Sequence[PodEndpoint], parts: Mapping[str, float]) -> Sequence[PodEndpoint]:
    """Return the endpoints with hints, or all without."""
    given = assign_zones([b.endpoint.zone if _is_ready(b) else None for b in backends], parts)
    return [
        PodEndpoint(_hint(backend.endpoint, zone), backend.ports)
        for backend, zone in zip(backends, given, strict=True)
    ]


def assign_zones(zones: Sequence[str | None], parts: Mapping[str, float]) -> Sequence[str]:
    """Return the zone each endpoint serves, given its own (None: not ready); "" for all if that cannot be balanced."""
    nobody = [""] * len(zones)
    live = [zone for zone in zones if zone is not None]
    least = {
        zone: math.ceil(len(live) * part / OVERLOAD_THRESHOLD - ROUNDING) for zone, part in parts.items()
    }
    if not parts or sum(least.values()) > len(live) or any(zone not in parts for zone in live):
        return nobody
    found = [zone or "" for zone in zones]
    counts = Counter(live)
    for zone in sorted(parts):
        while counts[zone] < least[zone]:
            donor = max(sorted(parts), key=lambda z: counts[z] - len(live) * parts[z])
            if counts[donor] <= least[donor]:
                return nobody
            # Move its last endpoint, so that the others keep their zone when endpoints are added.
            found[len(found) - 1 - found[::-1].index(donor)] = zone
            counts[donor] -= 1
            counts[zone] += 1
    return found


def _is_ready(backend: PodEndpoint) -> bool:
    conditions = backend.endpoint.conditions
    return conditions is not None and bool(conditions.ready) and not conditions.terminating


def _hint(endpoint: discovery_v1.Endpoint, zone: str) -> discovery_v1.Endpoint:
    hints = discovery_v1.EndpointHints(for_zones=(discovery_v1.ForZone(name=zone),)) if zone else None
    return msgspec.structs.replace(endpoint, hints=hints)
