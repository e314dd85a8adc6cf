"""Validates the Service fields that control how traffic reaches a Service and its endpoints.

The rules follow ValidateService in pkg/apis/core/validation.
"""

import ipaddress

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors, format_value
from edgekube.lib.json_types import JsonObject

POLICIES = ("Cluster", "Local")
DISTRIBUTIONS = ("PreferClose", "PreferSameZone", "PreferSameNode")
SOURCE_RANGES = "service.beta.kubernetes.io/load-balancer-source-ranges"
_ONLY_BALANCERS = "may only be used when `type` is 'LoadBalancer'"
_MAX_AFFINITY_SECONDS = 86400


def external_traffic(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate the Service fields that control how traffic reaches the Service.

    These include the traffic policies, `loadBalancerSourceRanges`, `healthCheckNodePort` and the session
    affinity.
    """
    spec = tree.get("spec", {})
    kind = spec.get("type", "")
    _session_affinity(spec, errors)
    _external_addresses(spec, errors)
    _source_ranges(tree, spec, kind, errors)
    _policies(spec, kind, errors)
    _balancer(spec, kind, errors)
    if "trafficDistribution" in spec:
        errors.one_of(spec, "trafficDistribution", "spec", supported=DISTRIBUTIONS)


def needs_health_port(spec: JsonObject) -> bool:
    """Return whether a Service may have a node port for its load balancer's health checks."""
    return spec.get("type") == "LoadBalancer" and spec.get("externalTrafficPolicy") == "Local"


def _session_affinity(spec: JsonObject, errors: FieldErrors) -> None:
    errors.one_of(spec, "sessionAffinity", "spec", supported=("ClientIP", "None"))
    config = spec.get("sessionAffinityConfig")
    path = "spec.sessionAffinityConfig"
    if spec.get("sessionAffinity") == "None" and config is not None:
        errors.forbidden(path, "must not be set when session affinity is None")
    elif spec.get("sessionAffinity") == "ClientIP":
        seconds = (config or {}).get("clientIP", {}).get("timeoutSeconds")
        if seconds is None:
            errors.required(path, "when session affinity type is ClientIP")
        elif not 0 < seconds <= _MAX_AFFINITY_SECONDS:
            detail = f"must be greater than 0 and less than {_MAX_AFFINITY_SECONDS}"
            errors.invalid(f"{path}.clientIP.timeoutSeconds", seconds, detail)


def _external_addresses(spec: JsonObject, errors: FieldErrors) -> None:
    for index, text in enumerate(spec.get("externalIPs", ())):
        path = f"spec.externalIPs[{index}]"
        errors.each(path, text, names.ip_address(text) or special_address(text))


def special_address(text: str) -> list[str]:
    """Return the reasons why an IP address cannot be an endpoint or an external IP.

    Unspecified, loopback, link-local and link-local multicast addresses are not allowed. The list is empty
    for all other addresses.
    """
    address = ipaddress.ip_address(text)
    is_local_multicast = address in LOCAL_MULTICAST[address.version]
    found = {
        f"may not be unspecified ({text})": address.is_unspecified,
        "may not be in the loopback range (127.0.0.0/8, ::1/128)": address.is_loopback,
        "may not be in the link-local range (169.254.0.0/16, fe80::/10)": address.is_link_local,
        "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)": is_local_multicast,
    }
    return [message for message, applies in found.items() if applies]


LOCAL_MULTICAST = {4: ipaddress.ip_network("224.0.0.0/24"), 6: ipaddress.ip_network("ff02::/16")}


def _source_ranges(tree: JsonObject, spec: JsonObject, kind: str, errors: FieldErrors) -> None:
    path = "spec.LoadBalancerSourceRanges"
    blocks = spec.get("loadBalancerSourceRanges", ())
    text = (tree.get("metadata", {}).get("annotations") or {}).get(SOURCE_RANGES)
    if blocks:
        if kind != "LoadBalancer":
            errors.forbidden(path, _ONLY_BALANCERS)
        for index, block in enumerate(blocks):
            errors.each(f"{path}[{index}]", block, names.cidr(block.strip()))
    elif text is not None:
        path = f"metadata.annotations[{SOURCE_RANGES}]"
        if kind != "LoadBalancer":
            errors.forbidden(path, _ONLY_BALANCERS)
        if text.strip() and any(names.cidr(block.strip()) for block in text.split(",")):
            errors.invalid(
                path, text, "must be a list of IP ranges. For example, 10.240.0.0/24,10.250.0.0/24"
            )


def _policies(spec: JsonObject, kind: str, errors: FieldErrors) -> None:
    policy = spec.get("externalTrafficPolicy")
    external = kind in ("LoadBalancer", "NodePort")
    external = external or (kind == "ClusterIP" and bool(spec.get("externalIPs")))
    if external:
        errors.one_of(spec, "externalTrafficPolicy", "spec", supported=POLICIES)
    elif policy:
        detail = "may only be set for externally-accessible services"
        errors.invalid("spec.externalTrafficPolicy", policy, detail)
    if "internalTrafficPolicy" in spec:
        errors.one_of(spec, "internalTrafficPolicy", "spec", supported=POLICIES)
    elif kind in ("ClusterIP", "LoadBalancer", "NodePort"):
        errors.required("spec.internalTrafficPolicy")


def _balancer(spec: JsonObject, kind: str, errors: FieldErrors) -> None:
    name = spec.get("loadBalancerClass")
    if name is not None:
        if kind == "LoadBalancer":
            errors.each("spec.loadBalancerClass", name, names.qualified(name))
        else:
            errors.forbidden("spec.loadBalancerClass", _ONLY_BALANCERS)
    if spec.get("allocateLoadBalancerNodePorts") is not None and kind != "LoadBalancer":
        errors.forbidden("spec.allocateLoadBalancerNodePorts", _ONLY_BALANCERS)
    _health(spec, errors)


def _health(spec: JsonObject, errors: FieldErrors) -> None:
    path = "spec.healthCheckNodePort"
    port = spec.get("healthCheckNodePort") or 0
    if port < 0:
        errors.invalid(path, port, "must be greater than or equal to 0")
    elif port and not needs_health_port(spec):
        detail = "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'"
        errors.invalid(path, port, detail)
    elif port and any(each.get("nodePort") == port for each in spec.get("ports", ())):
        errors.invalid(path, port, f"may not be the same as a node port ({format_value(port)})")
