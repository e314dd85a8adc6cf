"""Defines which fields of a Service an update keeps, and which it drops when the type changes.

Clients typically read a Service, change one field and send it back. Fields that the new type does not support
are dropped, unless the client changed them too. Allocated values are kept if the update omits them.
"""

from collections.abc import Callable, Mapping

from edgekube.api.validation.networking.service_traffic import needs_health_port
from edgekube.lib.json_types import JsonObject

SpecPredicate = Callable[[JsonObject], bool]


def _has_address(spec: JsonObject) -> bool:
    return spec.get("type") != "ExternalName"


def _is_load_balancer(spec: JsonObject) -> bool:
    return spec.get("type") == "LoadBalancer"


def _has_node_ports(spec: JsonObject) -> bool:
    return spec.get("type") in {"NodePort", "LoadBalancer"}


def _is_externally_accessible(spec: JsonObject) -> bool:
    return _has_node_ports(spec) or (spec.get("type") == "ClusterIP" and bool(spec.get("externalIPs")))


FIELDS_BY_TYPE: Mapping[str, SpecPredicate] = {
    "clusterIP": _has_address,
    "clusterIPs": _has_address,
    "ipFamilies": _has_address,
    "ipFamilyPolicy": _has_address,
    "internalTrafficPolicy": _has_address,
    "externalTrafficPolicy": _is_externally_accessible,
    "healthCheckNodePort": needs_health_port,
    "allocateLoadBalancerNodePorts": _is_load_balancer,
    "loadBalancerClass": _is_load_balancer,
}
"""For each field, a predicate on the spec that returns True if the Service supports the field."""
ALLOCATED_FIELDS: Mapping[str, SpecPredicate] = {
    "clusterIP": _has_address,
    "healthCheckNodePort": needs_health_port,
}


def drop_type_dependent_fields(new: JsonObject, old: JsonObject) -> None:
    """Remove the unchanged fields that only the previous type of the Service supports."""
    spec = new["spec"]
    before = old["spec"]
    for field, has in FIELDS_BY_TYPE.items():
        if has(before) and not has(spec) and spec.get(field) == before.get(field):
            spec.pop(field, None)
    if _has_node_ports(before) and not _has_node_ports(spec) and _node_ports(spec) == _node_ports(before):
        for port in spec.get("ports") or ():
            port.pop("nodePort", None)


def patch_allocated_values(new: JsonObject, old: JsonObject) -> None:
    """Keep a Service's allocated cluster IPs and node ports if an update omits them.

    Also keep clusterIP and clusterIPs consistent.
    """
    spec = new["spec"]
    before = old["spec"]
    changed = spec.get("clusterIP") and spec["clusterIP"] != before.get("clusterIP")
    if changed and spec.get("clusterIPs") == before.get("clusterIPs"):
        spec["clusterIPs"] = [spec["clusterIP"]]
    for field, has in ALLOCATED_FIELDS.items():
        if has(before) and has(spec) and not spec.get(field) and before.get(field):
            spec[field] = before[field]
    same = spec.get("clusterIP") == before.get("clusterIP")
    if same and before.get("clusterIPs") and not spec.get("clusterIPs"):
        spec["clusterIPs"] = before["clusterIPs"]


def _node_ports(spec: JsonObject) -> list[tuple[object, object, object]]:
    ports = spec.get("ports") or ()
    return sorted((str(p.get("protocol")), p.get("port") or 0, p.get("nodePort") or 0) for p in ports)
