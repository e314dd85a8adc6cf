"""Validates Services."""

from collections.abc import Sequence

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.api.helpers.annotations import TOPOLOGY_HINTS_ANNOTATION, TOPOLOGY_MODE_ANNOTATION
from edgekube.api.validation.common import metadata
from edgekube.api.validation.networking.service_traffic import external_traffic, needs_health_port
from edgekube.lib.json_types import JsonObject

PROTOCOLS = ("SCTP", "TCP", "UDP")
TYPES = ("ClusterIP", "ExternalName", "LoadBalancer", "NodePort")
HEADLESS = "None"
FAMILIES = ("IPv4", "IPv6")
FAMILY_POLICIES = ("PreferDualStack", "RequireDualStack", "SingleStack")
_ONCE = "may not change once set"


def service(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a Service."""
    spec = tree.get("spec", {})
    kind = spec.get("type", "")
    errors.one_of(spec, "type", "spec", supported=TYPES)
    metadata.labels(spec.get("selector", {}), "spec.selector", errors)
    if kind == "ExternalName":
        _external_name(spec, errors)
    elif not spec.get("ports") and spec.get("clusterIP") != HEADLESS:
        errors.required("spec.ports")
    _ports(spec.get("ports", ()), kind, errors)
    addressing(spec, errors)
    _policy(spec, kind, errors)
    external_traffic(tree, errors)
    annotations = tree.get("metadata", {}).get("annotations", {})
    mode = annotations.get(TOPOLOGY_MODE_ANNOTATION)
    if mode is not None and annotations.get(TOPOLOGY_HINTS_ANNOTATION, mode) != mode:
        message = f"must match annotations[{TOPOLOGY_HINTS_ANNOTATION}] when both are specified"
        errors.invalid(f"metadata.annotations[{TOPOLOGY_MODE_ANNOTATION}]", mode, message)


def update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update does not change the immutable fields of a Service.

    These are the load balancer class, the health check port, the cluster IPs and the primary IP family. The
    IPs and the family may change if the old or the new type is ExternalName.

    Args:
        tree: The updated Service.
        old: The stored Service, before the update.
    """
    spec = tree.get("spec", {})
    before = old.get("spec", {})
    if spec.get("type") == before.get("type") == "LoadBalancer":
        balancer_class = spec.get("loadBalancerClass")
        previous = before.get("loadBalancerClass")
        if balancer_class != previous:
            errors.invalid("spec.loadBalancerClass", balancer_class, _ONCE)
    if needs_health_port(spec) and needs_health_port(before):
        errors.unchanged(spec, before, "healthCheckNodePort", "spec")
    if "ExternalName" in (spec.get("type"), before.get("type")):
        return
    if before.get("clusterIP") and spec.get("clusterIP") != before["clusterIP"]:
        errors.invalid("spec.clusterIPs[0]", spec.get("clusterIPs", []), _ONCE)
    families = before.get("ipFamilies", ())
    if families and spec.get("ipFamilies", ())[:1] != families[:1]:
        errors.invalid("spec.ipFamilies[0]", spec.get("ipFamilies", []), _ONCE)
    addresses = spec.get("clusterIPs", ())
    previous = before.get("clusterIPs", ())
    if len(previous) > 1 and len(addresses) > 1 and addresses[1] != previous[1]:
        errors.invalid("spec.clusterIPs[1]", addresses, _ONCE)


def status(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Validate the load balancer addresses in the status of a Service.

    Args:
        tree: The whole Service after the write, not only its status.
        old: The stored Service, before the write.
    """
    balancer = tree.get("status", {}).get("loadBalancer", {})
    entries = balancer.get("ingress", ())
    # After the type has changed from LoadBalancer, the old addresses may stay until the controller removes
    # them.
    new = entries != old.get("status", {}).get("loadBalancer", {}).get("ingress", ())
    if entries and new and tree.get("spec", {}).get("type") != "LoadBalancer":
        errors.forbidden("status.loadBalancer.ingress", 'may only be used when `spec.type` is "LoadBalancer"')
    for index, entry in enumerate(entries):
        _ingress(entry, f"status.loadBalancer.ingress[{index}]", errors)


def _ingress(entry: JsonObject, path: str, errors: FieldErrors) -> None:
    address = entry.get("ip")
    host = entry.get("hostname")
    if address:
        errors.each(f"{path}.ip", address, names.ip_address(address))
        errors.one_of(entry, "ipMode", path, supported=("Proxy", "VIP"))
    elif entry.get("ipMode") is not None:
        errors.forbidden(f"{path}.ipMode", "may not be specified when `ip` is not set")
    if host:
        errors.each(f"{path}.hostname", host, names.subdomain(host))
        if not names.ip_address(host):
            errors.invalid(f"{path}.hostname", host, "must be a DNS name, not an IP address")


def _external_name(spec: JsonObject, errors: FieldErrors) -> None:
    name = spec.get("externalName", "").removesuffix(".")
    if name:
        errors.each("spec.externalName", name, names.subdomain(name))
    else:
        errors.required("spec.externalName")
    if spec.get("clusterIPs") and not spec.get("clusterIP"):
        errors.forbidden("spec.clusterIPs", "may not be set for ExternalName services")
    for field, path in FORBIDDEN_FOR_EXTERNAL_NAME.items():
        if field in spec:
            errors.forbidden(path, "may not be set for ExternalName services")


FORBIDDEN_FOR_EXTERNAL_NAME = {
    "clusterIP": "spec.clusterIPs",
    "ipFamilies": "spec.ipFamilies",
    "ipFamilyPolicy": "spec.ipFamilyPolicy",
}
"""The fields that an ExternalName Service must not set, each with the field path for its error."""


def _ports(ports: list[JsonObject], kind: str, errors: FieldErrors) -> None:
    seen_names: set[str] = set()
    seen_numbers = set()
    for index, port in enumerate(ports):
        path = f"spec.ports[{index}]"
        name = port.get("name", "")
        number = port.get("port", 0)
        if name:
            errors.each(f"{path}.name", name, names.label(name))
            errors.not_repeated(f"{path}.name", name, seen=seen_names)
        elif len(ports) > 1:
            errors.required(f"{path}.name")
        errors.each(f"{path}.port", number, names.port_number(number))
        errors.one_of(port, "protocol", path, supported=PROTOCOLS)
        errors.well_formed_if_present(port, path, appProtocol=names.qualified)
        target = port.get("targetPort") or number
        errors.each(f"{path}.targetPort", target, names.port(target))
        if port.get("nodePort") and kind == "ClusterIP":
            errors.forbidden(f"{path}.nodePort", "may not be used when `type` is 'ClusterIP'")
        key = (port.get("protocol"), number)
        if key in seen_numbers:
            errors.duplicate(path, {"protocol": key[0], "port": number})
        seen_numbers.add(key)
    _node_ports(ports, errors)


def _node_ports(ports: list[JsonObject], errors: FieldErrors) -> None:
    seen = set()
    for index, port in enumerate(ports):
        key = (port.get("protocol"), port.get("nodePort", 0))
        if key[1] and key in seen:
            errors.duplicate(f"spec.ports[{index}].nodePort", key[1])
        seen.add(key)


def addressing(spec: JsonObject, errors: FieldErrors) -> None:
    """Validate the cluster IPs and IP families in a Service spec.

    This also runs before IP allocation, so that an invalid Service is not allocated any addresses.
    """
    if spec.get("type") == "ExternalName":
        return
    addresses = spec.get("clusterIPs", ())
    first = spec.get("clusterIP", "")
    if addresses and not first:
        errors.invalid("spec.clusterIPs", addresses, "must be empty when `clusterIP` is not specified")
    elif addresses and addresses[0] != first:
        errors.invalid("spec.clusterIPs", addresses, "first value must match `clusterIP`")
    _families(spec, errors)
    if _addresses_valid(addresses, errors):
        _one_ip_per_family(addresses, errors)
        _ips_match_families(addresses, spec.get("ipFamilies", ()), errors)


def _families(spec: JsonObject, errors: FieldErrors) -> None:
    seen = set[str]()
    for index, family in enumerate(spec.get("ipFamilies", ())):
        path = f"spec.ipFamilies[{index}]"
        if family not in FAMILIES:
            errors.unsupported(path, family, FAMILIES)
        errors.not_repeated(path, family, seen=seen)
    if "ipFamilyPolicy" in spec:
        errors.one_of(spec, "ipFamilyPolicy", "spec", supported=FAMILY_POLICIES)


def _addresses_valid(addresses: Sequence[str], errors: FieldErrors) -> bool:
    """Validate each cluster IP of a Service separately, and return whether all are valid."""
    before = len(errors.causes)
    for index, address in enumerate(addresses):
        if index or address != HEADLESS:
            errors.each(f"spec.clusterIPs[{index}]", address, names.ip_address(address))
        elif len(addresses) > 1:
            errors.invalid("spec.clusterIPs", addresses, "'None' must be the first and only value")
    return len(errors.causes) == before and not errors.is_full


def _one_ip_per_family(addresses: Sequence[str], errors: FieldErrors) -> None:
    if len(addresses) > 2:
        errors.invalid("spec.clusterIPs", addresses, "may only hold up to 2 values")
    if len(addresses) > 1 and len({":" in address for address in addresses}) != len(addresses):
        errors.invalid("spec.clusterIPs", addresses, "may specify no more than one IP for each IP family")


def _ips_match_families(addresses: Sequence[str], families: Sequence[str], errors: FieldErrors) -> None:
    """Check that each cluster IP belongs to the family at the same index of `ipFamilies`."""
    for index, (address, family) in enumerate(zip(addresses, families, strict=False)):
        if address != HEADLESS and family in FAMILIES and (":" in address) != (family == "IPv6"):
            detail = f"expected an {family} value as indicated by `ipFamilies[{index}]`"
            errors.invalid(f"spec.clusterIPs[{index}]", address, detail)


def _policy(spec: JsonObject, kind: str, errors: FieldErrors) -> None:
    """Check that a Service's type and `ipFamilyPolicy` are consistent with its cluster IPs."""
    if spec.get("clusterIP") == HEADLESS and kind in ("NodePort", "LoadBalancer"):
        errors.invalid("spec.clusterIPs[0]", HEADLESS, f"may not be set to 'None' for {kind} services")
    single = (spec.get("ipFamilyPolicy") or "SingleStack") == "SingleStack"
    for field, description in (("clusterIPs", "cluster IPs"), ("ipFamilies", "IP families")):
        if kind != "ExternalName" and single and len(spec.get(field, ())) > 1:
            detail = (
                f"must be 'PreferDualStack' or 'RequireDualStack' when multiple {description} are specified"
            )
            errors.invalid("spec.ipFamilyPolicy", spec.get("ipFamilyPolicy", ""), detail)
