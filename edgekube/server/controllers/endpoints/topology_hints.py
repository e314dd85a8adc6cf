"""Assigns endpoints to zones in proportion to each zone's CPU, for topology-aware routing (KEP-2433).

An endpoint serves its own zone where possible. A zone with too few endpoints borrows some from zones that
have more than their share. No hints are set if any endpoint would receive more than `OVERLOAD_THRESHOLD`
times an even share of the traffic, or if a node has no zone or no allocatable CPU.
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from edgekube.api import quantity
from edgekube.api.helpers.annotations import TOPOLOGY_HINTS_ANNOTATION, TOPOLOGY_MODE_ANNOTATION
from edgekube.api.helpers.node_labels import CONTROL_PLANE_LABELS
from edgekube.api.types import core_v1, discovery_v1
from edgekube.server.controllers.endpoints.pod_endpoints import ZONE, PodEndpoint
from edgekube.server.controllers.nodes.health import is_node_ready

AUTO = frozenset({"Auto", "auto"})
OVERLOAD_THRESHOLD = 1.2
"""The highest load that an endpoint may receive, as a multiple of an even share."""
ROUNDING = 1e-9


def is_topology_aware(service: core_v1.Service) -> bool:
    """Return whether a Service has topology mode Auto, which overrides `trafficDistribution`."""
    annotations = service.metadata.annotations
    return annotations.get(TOPOLOGY_MODE_ANNOTATION, annotations.get(TOPOLOGY_HINTS_ANNOTATION, "")) in AUTO


def zone_cpu_ratios(nodes: Iterable[core_v1.Node]) -> Mapping[str, float]:
    """Return each zone's share of the CPU, or {} if there is only one zone or data is missing."""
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
    """Return whether a node is a worker, which means that it is not a control plane node.

    Topology-aware routing counts only the CPU of workers.
    """
    return not any(label in node.metadata.labels for label in CONTROL_PLANE_LABELS)


def allocatable_millicores(node: core_v1.Node) -> int:
    """Return a node's allocatable CPU in millicores, or 0 if the node is not ready."""
    amount = node.status.allocatable.get("cpu", "")
    return quantity.milli(amount) if amount and is_node_ready(node) else 0


def add_topology_hints(
    backends: Sequence[PodEndpoint], cpu_ratios: Mapping[str, float]
) -> Sequence[PodEndpoint]:
    """Return a Service's endpoints with zone hints for topology-aware routing.

    If the endpoints cannot be balanced across zones, no endpoint gets a hint.
    """
    assigned = assign_zones([b.endpoint.zone if _is_ready(b) else None for b in backends], cpu_ratios)
    return [
        PodEndpoint(_hint(backend.endpoint, zone), backend.ports)
        for backend, zone in zip(backends, assigned, strict=True)
    ]


def assign_zones(zones: Sequence[str | None], cpu_ratios: Mapping[str, float]) -> Sequence[str]:
    """Decide which zone's clients each endpoint of a Service serves (topology-aware routing).

    Args:
        zones: The zone that each endpoint is in, or None for an endpoint that is not ready.
        cpu_ratios: Each zone's share of the cluster's CPU.

    Returns:
        The zone that each endpoint serves. All entries are "" if the zones cannot be balanced.
    """
    no_hints = [""] * len(zones)
    live = [zone for zone in zones if zone is not None]
    minimum = {
        zone: math.ceil(len(live) * ratio / OVERLOAD_THRESHOLD - ROUNDING)
        for zone, ratio in cpu_ratios.items()
    }
    if not cpu_ratios or sum(minimum.values()) > len(live) or any(zone not in cpu_ratios for zone in live):
        return no_hints
    assigned = [zone or "" for zone in zones]
    counts = Counter(live)
    for zone in sorted(cpu_ratios):
        while counts[zone] < minimum[zone]:
            donor = max(sorted(cpu_ratios), key=lambda z: counts[z] - len(live) * cpu_ratios[z])
            if counts[donor] <= minimum[donor]:
                return no_hints
            # Move the donor's last endpoint, so that the others keep their zone when endpoints are added.
            assigned[len(assigned) - 1 - assigned[::-1].index(donor)] = zone
            counts[donor] -= 1
            counts[zone] += 1
    return assigned


def _is_ready(backend: PodEndpoint) -> bool:
    conditions = backend.endpoint.conditions
    return conditions is not None and bool(conditions.ready) and not conditions.terminating


def _hint(endpoint: discovery_v1.Endpoint, zone: str) -> discovery_v1.Endpoint:
    hints = discovery_v1.EndpointHints(for_zones=(discovery_v1.ForZone(name=zone),)) if zone else None
    return msgspec.structs.replace(endpoint, hints=hints)
