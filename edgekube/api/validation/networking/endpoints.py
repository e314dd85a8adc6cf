"""Validates Endpoints and EndpointSlices."""

import re

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.networking.service import PROTOCOLS
from edgekube.api.validation.networking.service_traffic import special_address
from edgekube.lib.json_types import JsonObject

_FAMILIES = ("FQDN", "IPv4", "IPv6")
MAX_ENDPOINTS = 1000
MAX_ADDRESSES = 100
MAX_PORTS = 20000
MAX_HINTS = 8
_POD_ADDRESS = r"10(\.(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])){3}"
"""Matches valid addresses in 10.0.0.0/8.

Most endpoints are in this CIDR, and it contains no special addresses. Matching them avoids parsing every
address whenever one endpoint changes.
"""


def endpoints(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate the addresses and ports of an Endpoints object."""
    for index, subset in enumerate(tree.get("subsets", ())):
        path = f"subsets[{index}]"
        if not subset.get("addresses") and not subset.get("notReadyAddresses"):
            errors.required(path, "must specify `addresses` or `notReadyAddresses`")
        for part in ("addresses", "notReadyAddresses"):
            for number, address in enumerate(subset.get(part, ())):
                _host(address, f"{path}.{part}[{number}]", errors)
                text = address.get("ip", "")
                if re.fullmatch(_POD_ADDRESS, text):
                    continue
                problems = names.ip_address(text) or _special(text, tree)
                errors.each(f"{path}.{part}[{number}].ip", text, problems)
        ports = subset.get("ports", ())
        for number, port in enumerate(ports):
            item_path = f"{path}.ports[{number}]"
            if not port.get("name") and len(ports) > 1:
                errors.required(f"{item_path}.name")
            elif port.get("name"):
                errors.each(f"{item_path}.name", port["name"], names.label(port["name"]))
            errors.each(f"{item_path}.port", port.get("port", 0), names.port_number(port.get("port", 0)))
            errors.one_of(port, "protocol", item_path, supported=PROTOCOLS)
            errors.well_formed_if_present(port, item_path, appProtocol=names.qualified)


def endpoint_slice(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate an EndpointSlice."""
    family = tree.get("addressType", "")
    if not family:
        errors.required("addressType")
    elif family not in _FAMILIES:
        errors.unsupported("addressType", family, _FAMILIES)
    entries = tree.get("endpoints", ())
    errors.at_most_items("endpoints", entries, limit=MAX_ENDPOINTS)
    for index, endpoint in enumerate(entries):
        _endpoint(endpoint, f"endpoints[{index}]", tree, errors=errors)
    _slice_ports(tree.get("ports", ()), errors)


def endpoint_slice_update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update does not change the address type of an EndpointSlice.

    Args:
        tree: The updated EndpointSlice.
        old: The stored EndpointSlice, before the update.
    """
    errors.unchanged(tree, old, "addressType", "")


def _special(address: str, tree: JsonObject) -> list[str]:
    """Return the reasons why an IP address cannot be an endpoint, or [] if it can.

    The `kubernetes` Service may use any address, because a server without a network has only a loopback
    address.
    """
    meta = tree.get("metadata", {})
    is_api_service = (meta.get("namespace"), meta.get("name")) == ("default", "kubernetes")
    return [] if is_api_service else special_address(address)


def _host(endpoint: JsonObject, path: str, errors: FieldErrors) -> None:
    """Validate the hostname and node name of an endpoint. The hostname is used in DNS responses."""
    # Most node names are DNS labels, and the check for labels is cached.
    if "hostname" in endpoint or ("nodeName" in endpoint and names.label(endpoint["nodeName"])):
        errors.well_formed_if_present(endpoint, path, hostname=names.label, nodeName=names.subdomain)


def _endpoint(endpoint: JsonObject, path: str, slice_tree: JsonObject, *, errors: FieldErrors) -> None:
    family = slice_tree.get("addressType", "")
    addresses = endpoint.get("addresses", ())
    _host(endpoint, path, errors)
    for field, rule in (
        (("forZones", names.label_value), ("forNodes", names.subdomain)) if "hints" in endpoint else ()
    ):
        hints = endpoint["hints"].get(field, ())
        errors.at_most_items(f"{path}.hints.{field}", hints, limit=MAX_HINTS)
        errors.unique(f"{path}.hints.{field}", hints)
        for index, hint in enumerate(hints):
            errors.each(f"{path}.hints.{field}[{index}].name", hint["name"], rule(hint["name"]))
    if not addresses:
        errors.required(f"{path}.addresses", "must contain at least 1 address")
    errors.at_most_items(f"{path}.addresses", addresses, limit=MAX_ADDRESSES)
    for index, address in enumerate(addresses):
        if family == "IPv4" and re.fullmatch(_POD_ADDRESS, address):
            continue
        item_path = f"{path}.addresses[{index}]"
        problems = names.fully_qualified_domain(address) if family == "FQDN" else names.ip_address(address)
        errors.each(item_path, address, problems)
        if not problems and family in ("IPv4", "IPv6") and (":" in address) != (family == "IPv6"):
            errors.invalid(item_path, address, f"must be an {family} address")
        if not problems and family != "FQDN":
            errors.each(item_path, address, _special(address, slice_tree))


def _slice_ports(ports: list[JsonObject], errors: FieldErrors) -> None:
    seen: set[str] = set()
    errors.at_most_items("ports", ports, limit=MAX_PORTS)
    for index, port in enumerate(ports):
        path = f"ports[{index}]"
        name = port.get("name", "")
        if name:
            errors.each(f"{path}.name", name, names.label(name))
        errors.not_repeated(f"{path}.name", name, seen=seen)
        if port.get("port") is not None:
            errors.each(f"{path}.port", port["port"], names.port_number(port["port"]))
        errors.one_of(port, "protocol", path, supported=PROTOCOLS)
        errors.well_formed_if_present(port, path, appProtocol=names.qualified)
