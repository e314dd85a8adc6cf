"""Validation of ServiceCIDRs and IPAddresses (pkg/apis/networking/validation, KEP-1880)."""

import ipaddress

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.lib.json_types import JsonObject

_MOST = 2
_ONE_EACH = "may only hold one value for each IP family"
_MAY_NOT_CHANGE = "field is immutable"


def service_cidr(tree: JsonObject, errors: FieldErrors) -> None:
    """Check a ServiceCIDR."""
    ranges = tree.get("spec", {}).get("cidrs", ())
    if not ranges:
        errors.required("spec.cidrs", "at least one CIDR required")
        return
    if len(ranges) > _MOST:
        errors.invalid("spec", {"cidrs": ranges}, _ONE_EACH)
    valid = [_range(text, f"spec.cidrs[{index}]", errors) for index, text in enumerate(ranges)]
    if len(ranges) == _MOST and all(valid):
        families = {":" in text for text in ranges}
        if len(families) < _MOST:
            errors.invalid("spec", {"cidrs": ranges}, _ONE_EACH)


def service_cidr_update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check what may change: a range of the other family may be added."""
    ranges = tree.get("spec", {}).get("cidrs", [])
    before = old.get("spec", {}).get("cidrs", [])
    if ranges == before:
        return
    grows = len(before) == 1 and len(ranges) == _MOST
    if not grows:
        errors.invalid("spec.cidrs", ranges, _MAY_NOT_CHANGE)
    elif ranges[0] != before[0]:
        errors.invalid("spec.cidrs[0]", ranges[0], _MAY_NOT_CHANGE)


def ip_address(tree: JsonObject, errors: FieldErrors) -> None:
    """Check an IPAddress: its name is the address, its parent what has it."""
    name = tree["metadata"].get("name", "")
    errors.each("metadata.name", name, _canonical(name))
    parent = tree.get("spec", {}).get("parentRef")
    if parent is None:
        errors.required("spec.parentRef")
        return
    if group := parent.get("group"):
        errors.each("spec.parentRef.group", group, names.subdomain(group))
    for field in ("resource", "name"):
        value = parent.get(field)
        if not value:
            errors.required(f"spec.parentRef.{field}")
        else:
            errors.each(f"spec.parentRef.{field}", value, names.path_segment(value))
    if namespace := parent.get("namespace"):
        errors.each("spec.parentRef.namespace", namespace, names.path_segment(namespace))


def ip_address_update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check what may not change: to whom an address belongs."""
    spec = tree.get("spec", {})
    before = old.get("spec", {})
    if before.get("parentRef"):
        errors.unchanged(spec, before, "parentRef", "spec")


def _range(text: str, path: str, errors: FieldErrors) -> bool:
    wrong = names.cidr(text)
    errors.each(path, text, wrong)
    if wrong:
        return False
    canonical = str(ipaddress.ip_network(text, strict=False))
    if canonical != text:
        errors.invalid(path, text, f'must be in canonical form ("{canonical}")')
        return False
    return True


def _canonical(name: str) -> list[str]:
    wrong = names.ip_address(name)
    if not wrong and str(ipaddress.ip_address(name)) != name:
        return ["must be a canonical format IP address"]
    return wrong
