"""Validates ServiceCIDRs and IPAddresses (pkg/apis/networking/validation, KEP-1880)."""

import ipaddress

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.lib.json_types import JsonObject

_MAX_CIDRS = 2
_ONE_EACH = "may only hold one value for each IP family"
_MAY_NOT_CHANGE = "field is immutable"


def service_cidr(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a ServiceCIDR."""
    cidrs = tree.get("spec", {}).get("cidrs", ())
    if not cidrs:
        errors.required("spec.cidrs", "at least one CIDR required")
        return
    if len(cidrs) > _MAX_CIDRS:
        errors.invalid("spec", {"cidrs": cidrs}, _ONE_EACH)
    valid = [_cidr(text, f"spec.cidrs[{index}]", errors) for index, text in enumerate(cidrs)]
    if len(cidrs) == _MAX_CIDRS and all(valid):
        families = {":" in text for text in cidrs}
        if len(families) < _MAX_CIDRS:
            errors.invalid("spec", {"cidrs": cidrs}, _ONE_EACH)


def service_cidr_update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update of a ServiceCIDR keeps the existing CIDRs and at most adds a second one.

    Args:
        tree: The updated ServiceCIDR.
        old: The stored ServiceCIDR, before the update.
    """
    cidrs = tree.get("spec", {}).get("cidrs", [])
    before = old.get("spec", {}).get("cidrs", [])
    if cidrs == before:
        return
    grows = len(before) == 1 and len(cidrs) == _MAX_CIDRS
    if not grows:
        errors.invalid("spec.cidrs", cidrs, _MAY_NOT_CHANGE)
    elif cidrs[0] != before[0]:
        errors.invalid("spec.cidrs[0]", cidrs[0], _MAY_NOT_CHANGE)


def ip_address(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate an IPAddress.

    Its name must be the address in canonical form. Its parentRef identifies the object that uses the address.
    """
    name = tree["metadata"].get("name", "")
    errors.each("metadata.name", name, _canonical(name))
    parent = tree.get("spec", {}).get("parentRef")
    if parent is None:
        errors.required("spec.parentRef")
        return
    errors.well_formed(parent, "spec.parentRef", group=names.subdomain)
    errors.present_and_well_formed(
        parent, "spec.parentRef", resource=names.path_segment, name=names.path_segment
    )
    errors.well_formed(parent, "spec.parentRef", namespace=names.path_segment)


def ip_address_update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update does not change the parentRef of an IPAddress.

    Args:
        tree: The updated IPAddress.
        old: The stored IPAddress, before the update.
    """
    spec = tree.get("spec", {})
    before = old.get("spec", {})
    if before.get("parentRef"):
        errors.unchanged(spec, before, "parentRef", "spec")


def _cidr(text: str, path: str, errors: FieldErrors) -> bool:
    """Validate a CIDR, and return whether it is valid and in canonical form."""
    problems = names.cidr(text)
    errors.each(path, text, problems)
    if problems:
        return False
    canonical = str(ipaddress.ip_network(text, strict=False))
    if canonical != text:
        errors.invalid(path, text, f'must be in canonical form ("{canonical}")')
        return False
    return True


def _canonical(name: str) -> list[str]:
    problems = names.ip_address(name)
    if not problems and str(ipaddress.ip_address(name)) != name:
        return ["must be a canonical format IP address"]
    return problems
