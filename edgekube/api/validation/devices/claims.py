"""Validates DeviceClasses, ResourceClaims, claim templates and the claims that pods reference.

The rules follow pkg/apis/resource/validation in Kubernetes.
"""

import ipaddress
import re
from collections.abc import Iterator, Sequence
from itertools import permutations
from typing import Any

import msgspec

from edgekube.api import names
from edgekube.api.cel import CelError, compile_with
from edgekube.api.cel.cel_types import BOOL, DYN, STRING, UNKNOWN, map_of, record
from edgekube.api.cel.type_checker import type_error
from edgekube.api.edge.devices import CLASS_SELECTORS
from edgekube.api.field_errors import NOT_NEGATIVE, FieldErrors, repeated
from edgekube.api.validation.common import conditions, drivers, metadata
from edgekube.api.validation.common.containers import all_containers
from edgekube.api.validation.common.placement import node_selector
from edgekube.api.validation.common.resources import is_extended
from edgekube.lib.json_types import JsonObject

MAX_ITEMS = 32
MAX_SUBREQUESTS = 8
MAX_TAINTS = 16
MAX_RESERVATIONS = 256
MAX_BINDING_CONDITIONS = 4
MAX_DEVICE_CONDITIONS = 8
MAX_DEVICE_IPS = 16
_UUID = "[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"
MAX_EXPRESSION_BYTES = MAX_PARAMETER_BYTES = 10 * 1024
_DEVICE = record(
    "kubernetes.DRADevice",
    driver=STRING,
    allowMultipleAllocations=BOOL,
    attributes=map_of(map_of(DYN)),
    capacity=map_of(map_of(UNKNOWN)),
)
_NO_REQUEST = (
    "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'"
)


def device_class(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a DeviceClass."""
    spec = tree.get("spec", {})
    _selectors(spec, "spec", errors)
    _configurations(spec, "spec", errors)
    name = spec.get("extendedResourceName")
    if name is not None and (not is_extended(name) or names.qualified(name)):
        errors.invalid("spec.extendedResourceName", name, "must be a valid extended resource name")


def claim(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a ResourceClaim."""
    _device_claim(tree.get("spec", {}).get("devices", {}), "spec.devices", errors)


def template(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a ResourceClaimTemplate."""
    spec = tree.get("spec", {})
    metadata.template(spec.get("metadata", {}), "spec.metadata", errors)
    _device_claim(spec.get("spec", {}).get("devices", {}), "spec.spec.devices", errors)


def spec_unchanged(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update does not change the spec of a ResourceClaim or ResourceClaimTemplate.

    Args:
        tree: The updated claim or template.
        old: The stored claim or template, before the update.
    """
    errors.unchanged(tree, old, "spec", "")


def claim_status(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Validate a write to the status of a ResourceClaim.

    Args:
        tree: The whole ResourceClaim after the write, not only its status.
        old: The stored ResourceClaim, before the write.
    """
    status = tree.get("status", {})
    before = old.get("status", {})
    users = []
    for item_path, user in list_items(status, "status.reservedFor", errors, limit=MAX_RESERVATIONS):
        users.append(user.get("uid"))
        for name in ("resource", "name", "uid") if user not in before.get("reservedFor", ()) else ():
            errors.check_present(user, name, item_path)
    for index in sorted(repeated(users)):
        errors.duplicate(f"status.reservedFor[{index}]", users[index])
    if users and "allocation" not in status:
        errors.forbidden("status.reservedFor", "may not be specified when `allocated` is not set")
    if tree["metadata"].get("deletionTimestamp") and set(users) - {
        each["uid"] for each in before.get("reservedFor", ())
    }:
        errors.forbidden(
            "status.reservedFor", "new entries may not be added while `deletionTimestamp` is set"
        )
    if "allocation" in status and "allocation" in before:
        errors.unchanged(status, before, "allocation", "status")
    elif "nodeSelector" in status.get("allocation", {}):
        node_selector(status["allocation"]["nodeSelector"], "status.allocation.nodeSelector", errors)
    _allocation(tree, errors)


def _allocation(tree: JsonObject, errors: FieldErrors) -> None:
    status = tree.get("status", {})
    requests = _request_names(tree["spec"].get("devices", {}))
    devices = status.get("allocation", {}).get("devices", {})
    path = "status.allocation.devices"
    allocated = set()
    for item_path, result in list_items(devices, f"{path}.results", errors):
        if result.get("request") not in requests:
            errors.invalid(f"{item_path}.request", result.get("request", ""), _NO_REQUEST)
        driver_name(result, item_path, errors)
        errors.present_and_well_formed(result, item_path, pool=pool_name, device=names.label)
        errors.well_formed_if_present(result, item_path, shareID=_uuid)
        binding_conditions(result, item_path, errors)
        allocated.add(_device_id(result))
    # An allocation combines the configurations of the claim and of the classes.
    for item_path, config in _configurations(devices, path, errors, limit=2 * MAX_ITEMS):
        errors.one_of(config, "source", item_path, supported=("FromClaim", "FromClass"))
        _request_references(config, item_path, errors, known=requests)
    errors.unique("status.devices", [_device_id(device) for device in status.get("devices", ())])
    for item_path, device in list_items(status, "status.devices", errors):
        if _device_id(device) not in allocated:
            errors.invalid(item_path, _device_id(device), "must be an allocated device in the claim")
        _device_status(device, item_path, errors)


def _device_status(device: JsonObject, path: str, errors: FieldErrors) -> None:
    found = [
        each for _, each in list_items(device, f"{path}.conditions", errors, limit=MAX_DEVICE_CONDITIONS)
    ]
    errors.well_formed_if_present(device, path, shareID=_uuid)
    conditions.standard(found, f"{path}.conditions", errors)
    network = device.get("networkData", {})
    errors.at_most_bytes(network, f"{path}.networkData", interfaceName=256, hardwareAddress=128)
    errors.unique(f"{path}.networkData.ips", network.get("ips", ()))
    for item_path, text in list_items(network, f"{path}.networkData.ips", errors, limit=MAX_DEVICE_IPS):
        if not _is_interface_address(text):
            errors.invalid(
                item_path, text, "must be a canonical address with a prefix length, such as 10.9.8.7/24"
            )


def _uuid(text: str) -> list[str]:
    return [] if re.fullmatch(_UUID, text) else ["must be a UUID in lowercase"]


def _is_interface_address(text: str) -> bool:
    try:
        return str(ipaddress.ip_interface(text)) == text and not names.ip_address(text.partition("/")[0])
    except ValueError:
        return False


def pool_name(text: str) -> list[str]:
    """Validate the name of a pool of devices, which consists of subdomains that are separated by slashes."""
    if len(text) > names.SUBDOMAIN_LENGTH:
        return [f"must be no more than {names.SUBDOMAIN_LENGTH} bytes"]
    return [problem for part in text.split("/") for problem in names.subdomain(part)]


def attribute_name(text: str) -> list[str]:
    """Validate the name of a device's attribute or capacity, which may start with a driver's domain."""
    domain, slash, identifier = text.rpartition("/")
    if not re.fullmatch("[A-Za-z_][A-Za-z0-9_]{0,31}", identifier) or len(domain) > drivers.DRIVER_LENGTH:
        return ["must be a C identifier, with or without a domain"]
    return names.subdomain(domain.lower()) if slash else []


def binding_conditions(device: JsonObject, path: str, errors: FieldErrors) -> None:
    """Validate the conditions that decide whether a pod can be bound to a device.

    Args:
        device: A device of a ResourceSlice, or the result of an allocation.
    """
    fields = ("bindingConditions", "bindingFailureConditions")
    for field, other in permutations(fields):
        if other in device and field not in device:
            errors.invalid(f"{path}.{field}", None, f"{field} are required to use {other}")
        for item_path, kind in list_items(device, f"{path}.{field}", errors, limit=MAX_BINDING_CONDITIONS):
            errors.each(item_path, kind, names.qualified(kind))
    errors.unique(f"{path}.bindingConditions", [kind for field in fields for kind in device.get(field, ())])


def _request_references(holder: JsonObject, path: str, errors: FieldErrors, *, known: set[str]) -> None:
    errors.unique(f"{path}.requests", holder.get("requests", ()))
    for item_path, name in list_items(holder, f"{path}.requests", errors):
        if name not in known:
            errors.invalid(item_path, name, _NO_REQUEST)


def _device_id(tree: JsonObject) -> str:
    return "/".join(filter(None, map(tree.get, ("driver", "pool", "device", "shareID"))))


def driver_name(tree: JsonObject, path: str, errors: FieldErrors) -> None:
    """Check that the required `driver` field is a valid name for a DRA device driver.

    Args:
        tree: The object that contains the `driver` field, such as the spec of a ResourceSlice.
        path: The field path of that object in error messages. This function appends ".driver".
    """
    drivers.driver_name(tree.get("driver", ""), f"{path}.driver", errors)


def pod_claims(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    """Validate the `resourceClaims` of a PodSpec, and check that containers use only those claims.

    Args:
        path: The field path of the PodSpec in error messages.
    """
    entries = named_items(spec, f"{path}.resourceClaims", errors) if "resourceClaims" in spec else []
    sources = ("resourceClaimName", "resourceClaimTemplateName")
    for item_path, entry in entries:
        exactly_one(entry, item_path, errors, fields=sources)
        errors.well_formed_if_present(entry, item_path, **dict.fromkeys(sources, names.subdomain))
    known = {entry["name"] for _, entry in entries}
    for item_path, container in all_containers(spec, path):
        if used := container.get("resources", {}).get("claims"):
            _container_claims(used, f"{item_path}.resources.claims", errors, known=known)


def _container_claims(used: Sequence[JsonObject], path: str, errors: FieldErrors, *, known: set[str]) -> None:
    """Check that a container refers to claims of its pod, and to each device request at most once."""
    errors.unique(path, used)
    whole_claims = {each["name"] for each in used if "request" not in each}
    for index, each in enumerate(used):
        if each["name"] not in known:
            errors.not_found(f"{path}[{index}]", each["name"])
        elif "request" in each and each["name"] in whole_claims:
            errors.duplicate(f"{path}[{index}]", each["name"])
        errors.well_formed(each, f"{path}[{index}]", request=names.label)


def _device_claim(devices: JsonObject, path: str, errors: FieldErrors) -> None:
    for item_path, request in named_items(devices, f"{path}.requests", errors):
        exactly_one(request, item_path, errors, fields=("exactly", "firstAvailable"))
        if "exactly" in request:
            _request(request["exactly"], f"{item_path}.exactly", errors)
        for nested_path, alternative in named_items(
            request, f"{item_path}.firstAvailable", errors, limit=MAX_SUBREQUESTS
        ):
            _request(alternative, nested_path, errors)
    constraints = list(list_items(devices, f"{path}.constraints", errors))
    known = _request_names(devices)
    for item_path, constraint in constraints:
        # If both fields are set, `distinctAttribute` is ignored.
        name = "matchAttribute" if "matchAttribute" in constraint else "distinctAttribute"
        if name not in constraint:
            errors.required(item_path, "exactly one of `matchAttribute`, `distinctAttribute` is required")
        elif "/" not in constraint[name]:
            errors.invalid(f"{item_path}.{name}", constraint[name], "must include a domain")
        else:
            errors.well_formed(constraint, item_path, **{name: attribute_name})
    for item_path, holder in (*constraints, *_configurations(devices, path, errors)):
        _request_references(holder, item_path, errors, known=known)


def _request_names(devices: JsonObject) -> set[str]:
    """Return the names of the device requests in a ResourceClaim.

    Subrequests are included in the form "request/subrequest".
    """
    requests = devices.get("requests", ())
    subrequests = (
        f"{request.get('name')}/{subrequest.get('name')}"
        for request in requests
        for subrequest in request.get("firstAvailable", ())
    )
    return {*(request.get("name") for request in requests), *subrequests}


def _configurations(
    tree: JsonObject, path: str, errors: FieldErrors, *, limit: int = MAX_ITEMS
) -> list[tuple[str, JsonObject]]:
    found = list(list_items(tree, f"{path}.config", errors, limit=limit))
    for item_path, config in found:
        if errors.check_present(config, "opaque", item_path):
            driver_name(config["opaque"], f"{item_path}.opaque", errors)
            parameters = config["opaque"].get("parameters")
            field_path = f"{item_path}.opaque.parameters"
            if not isinstance(parameters, dict):
                errors.invalid(field_path, "<value omitted>", "parameters must be a valid JSON object")
            elif len(msgspec.json.encode(parameters)) > MAX_PARAMETER_BYTES:
                errors.too_long(field_path, MAX_PARAMETER_BYTES)
    return found


def _request(request: JsonObject, path: str, errors: FieldErrors) -> None:
    errors.present_and_well_formed(request, path, deviceClassName=names.subdomain)
    errors.one_of(request, "allocationMode", path, supported=("All", "ExactCount"))
    errors.at_least(request, "count", path, least=1)
    if request.get("allocationMode") == "All" and request.get("count"):
        errors.invalid(
            f"{path}.count", request["count"], "must not be specified when allocationMode is 'All'"
        )
    for item_path, toleration in list_items(request, f"{path}.tolerations", errors, limit=MAX_TAINTS):
        errors.one_of(toleration, "operator", item_path, supported=("Equal", "Exists"))
        if "effect" in toleration:
            errors.one_of(toleration, "effect", item_path, supported=("NoExecute", "NoSchedule", "None"))
        errors.well_formed(toleration, item_path, key=names.qualified, value=names.label_value)
        if toleration.get("operator") == "Exists" and "value" in toleration:
            errors.invalid(f"{item_path}.value", toleration["value"], "must be empty for operator `Exists`")
    amounts = request.get("capacity", {}).get("requests", {})
    errors.at_most_items(f"{path}.capacity.requests", amounts, limit=MAX_ITEMS)
    for name, amount in amounts.items():
        if amount.startswith("-"):
            errors.invalid(f"{path}.capacity.requests[{name}]", amount, NOT_NEGATIVE)
    _selectors(request, path, errors)


def _selectors(tree: JsonObject, path: str, errors: FieldErrors) -> None:
    for item_path, selector in list_items(tree, f"{path}.selectors", errors):
        text = selector.get("cel", {}).get("expression", "")
        if len(text) > MAX_EXPRESSION_BYTES:
            errors.too_long(f"{item_path}.cel.expression", MAX_EXPRESSION_BYTES)
        elif text not in CLASS_SELECTORS:
            try:
                compile_with(text, ("device",))
                if message := type_error(text, {"device": _DEVICE}, "bool", "dyn"):
                    errors.invalid(f"{item_path}.cel.expression", text, message)
            except CelError as error:
                errors.invalid(f"{item_path}.cel.expression", text, str(error))


def list_items(
    tree: JsonObject, path: str, errors: FieldErrors, *, limit: int = MAX_ITEMS
) -> Iterator[tuple[str, Any]]:
    """Yield the field path and the value of each item in a list.

    Args:
        tree: The object that contains the list.
        path: The field path of the list. Its last segment is the key of the list in `tree`.
        limit: The maximum number of items. For a longer list, an error is added and nothing is yielded.
    """
    found = tree.get(path.rpartition(".")[2], ())
    if len(found) > limit:
        errors.too_many(path, len(found), limit)
    else:
        yield from ((f"{path}[{index}]", each) for index, each in enumerate(found))


def named_items(
    tree: JsonObject, path: str, errors: FieldErrors, *, limit: int = MAX_ITEMS
) -> list[tuple[str, JsonObject]]:
    """Check that the items of a list have valid, unique names, and return their paths and values.

    Args:
        tree: The object that contains the list.
        path: The field path of the list. Its last segment is the key of the list in `tree`.
        limit: The maximum number of items. For a longer list, an error is added and the result is empty.
    """
    found = list(list_items(tree, path, errors, limit=limit))
    duplicates = repeated(each.get("name") for _, each in found)
    for index, (item_path, each) in enumerate(found):
        name = each.get("name", "")
        errors.each(f"{item_path}.name", name, names.label(name))
        if index in duplicates:
            errors.duplicate(f"{item_path}.name", name)
    return found


def exactly_one(tree: JsonObject, path: str, errors: FieldErrors, *, fields: Sequence[str]) -> None:
    """Check that exactly one of `fields` is set in `tree`."""
    if [bool(tree[name]) for name in fields if name in tree] != [True]:
        errors.required(path, f"exactly one of {', '.join(f'`{name}`' for name in fields)} is required")
