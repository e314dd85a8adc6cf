"""Validation of Endpoints and EndpointSlices."""

import re

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.networking.service import PROTOCOLS, app_protocol
from edgekube.api.validation.networking.service_traffic import special_address
from edgekube.lib.json_types import JsonObject

_FAMILIES = ("FQDN", "IPv4", "IPv6")
MOST_ENDPOINTS = 1000
MOST_ADDRESSES = 100
MOST_PORTS = 20000
_POD_ADDRESS = r"10(\.(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])){3}"
"""10.0.0.0/8 has nothing special, and most endpoints: parsing them all at each change of one is spared."""


def endpoints(tree: JsonObject, errors: FieldErrors) -> None:
    """Check an Endpoints object."""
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
                wrong = names.ip_address(text) or _special(text, tree)
                errors.each(f"{path}.{part}[{number}].ip", text, wrong)
        ports = subset.get("ports", ())
        for number, port in enumerate(ports):
            here = f"{path}.ports[{number}]"
            if not port.get("name") and len(ports) > 1:
                errors.required(f"{here}.name")
            elif port.get("name"):
                errors.each(f"{here}.name", port["name"], names.label(port["name"]))
            errors.each(f"{here}.port", port.get("port", 0), names.port_number(port.get("port", 0)))
            errors.one_of(port, "protocol", here, supported=PROTOCOLS)
            app_protocol(port, here, errors)


def endpoint_slice(tree: JsonObject, errors: FieldErrors) -> None:
    """Check an EndpointSlice."""
    family = tree.get("addressType", "")
    if not family:
        errors.required("addressType")
    elif family not in _FAMILIES:
        errors.unsupported("addressType", family, _FAMILIES)
    entries = tree.get("endpoints", ())
    if len(entries) > MOST_ENDPOINTS:
        errors.too_many("endpoints", len(entries), MOST_ENDPOINTS)
    for index, endpoint in enumerate(entries):
        _endpoint(endpoint, f"endpoints[{index}]", tree, errors=errors)
    _slice_ports(tree.get("ports", ()), errors)


def endpoint_slice_update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check what may not change."""
    errors.unchanged(tree, old, "addressType", "")


def _special(address: str, tree: JsonObject) -> list[str]:
    """Return why an address cannot be an endpoint's; a server without a network has only its loopback."""
    meta = tree.get("metadata", {})
    own = (meta.get("namespace"), meta.get("name")) == ("default", "kubernetes")
    return [] if own else special_address(address)


def _host(endpoint: JsonObject, path: str, errors: FieldErrors) -> None:
    """Check the names of an endpoint; DNS answers are made of its hostname."""
    # Most nodes' names are labels, which are known by heart.
    if "hostname" in endpoint or ("nodeName" in endpoint and names.label(endpoint["nodeName"])):
        errors.well_formed(endpoint, path, hostname=names.label, nodeName=names.subdomain)


def _endpoint(endpoint: JsonObject, path: str, piece: JsonObject, *, errors: FieldErrors) -> None:
    family = piece.get("addressType", "")
    addresses = endpoint.get("addresses", ())
    _host(endpoint, path, errors)
    for field, rule in (
        (("forZones", names.label_value), ("forNodes", names.subdomain)) if "hints" in endpoint else ()
    ):
        for index, hint in enumerate(endpoint["hints"].get(field, ())):
            errors.each(f"{path}.hints.{field}[{index}].name", hint["name"], rule(hint["name"]))
    if not addresses:
        errors.required(f"{path}.addresses", "must contain at least 1 address")
    if len(addresses) > MOST_ADDRESSES:
        errors.too_many(f"{path}.addresses", len(addresses), MOST_ADDRESSES)
    for index, address in enumerate(addresses):
        if family == "IPv4" and re.fullmatch(_POD_ADDRESS, address):
            continue
        here = f"{path}.addresses[{index}]"
        wrong = names.subdomain(address) if family == "FQDN" else names.ip_address(address)
        errors.each(here, address, wrong)
        if not wrong and family in ("IPv4", "IPv6") and (":" in address) != (family == "IPv6"):
            errors.invalid(here, address, f"must be an {family} address")
        if not wrong and family != "FQDN":
            errors.each(here, address, _special(address, piece))


def _slice_ports(ports: list[JsonObject], errors: FieldErrors) -> None:
    seen: set[str] = set()
    if len(ports) > MOST_PORTS:
        errors.too_many("ports", len(ports), MOST_PORTS)
    for index, port in enumerate(ports):
        path = f"ports[{index}]"
        name = port.get("name", "")
        if name:
            errors.each(f"{path}.name", name, names.label(name))
        if name in seen:
            errors.duplicate(f"{path}.name", name)
        seen.add(name)
        if port.get("port") is not None:
            errors.each(f"{path}.port", port["port"], names.port_number(port["port"]))
        errors.one_of(port, "protocol", path, supported=PROTOCOLS)
        app_protocol(port, path, errors)
