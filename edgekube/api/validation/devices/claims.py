"""Validates DeviceClasses, ResourceClaims, claim templates and the claims that pods reference.

The rules follow pkg/apis/resource/validation in Kubernetes.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from edgekube.api import names
from edgekube.api.cel import CelError, compile_with
from edgekube.api.cel.cel_types import BOOL, DYN, STRING, UNKNOWN, map_of, record
from edgekube.api.cel.type_checker import type_error
from edgekube.api.edge.devices import CLASS_SELECTORS
from edgekube.api.field_errors import NOT_NEGATIVE, FieldErrors, repeated
from edgekube.api.validation.common import conditions, metadata
from edgekube.api.validation.common.placement import node_selector
from edgekube.api.validation.common.resources import is_extended
from edgekube.lib.json_types import JsonObject

MAX_ITEMS = 32
MAX_SUBREQUESTS = 8
MAX_TAINTS = 16
MAX_RESERVATIONS = 256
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
    metadata.labels(spec.get("metadata", {}).get("labels", {}), "spec.metadata.labels", errors)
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
    allocated = set()
    for item_path, result in list_items(
        status.get("allocation", {}).get("devices", {}), "status.allocation.devices.results", errors
    ):
        if result.get("request") not in requests:
            errors.invalid(f"{item_path}.request", result.get("request", ""), _NO_REQUEST)
        driver_name(result, item_path, errors)
        errors.each(f"{item_path}.device", result.get("device", ""), names.label(result.get("device", "")))
        allocated.add(_device_id(result))
    for item_path, device in list_items(status, "status.devices", errors):
        if _device_id(device) not in allocated:
            errors.invalid(item_path, _device_id(device), "must be an allocated device in the claim")

        conditions.standard(device.get("conditions", ()), f"{item_path}.conditions", errors)


def _device_id(tree: JsonObject) -> str:
    return "/".join(filter(None, map(tree.get, ("driver", "pool", "device", "shareID"))))


def driver_name(tree: JsonObject, path: str, errors: FieldErrors) -> None:
    """Check that the required `driver` field is a valid name for a DRA device driver.

    Args:
        tree: The object that contains the `driver` field, such as the spec of a ResourceSlice.
        path: The field path of that object in error messages. This function appends ".driver".
    """
    if errors.check_present(tree, "driver", path):
        errors.each(f"{path}.driver", tree["driver"], names.subdomain(tree["driver"].lower()))


def pod_claims(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    """Validate the `resourceClaims` of a PodSpec, and check that containers use only those claims.

    Args:
        path: The field path of the PodSpec in error messages.
    """
    entries = named_items(spec, f"{path}.resourceClaims", errors) if "resourceClaims" in spec else []
    sources = ("resourceClaimName", "resourceClaimTemplateName")
    for item_path, entry in entries:
        exactly_one(entry, item_path, errors, fields=sources)
        for name in filter(entry.get, sources):
            errors.each(f"{item_path}.{name}", entry[name], names.subdomain(entry[name]))
    for group in ("initContainers", "containers"):
        for number, container in enumerate(spec.get(group, ())):
            for index, used in enumerate(container.get("resources", {}).get("claims", ())):
                if all(entry.get("name") != used.get("name") for _, entry in entries):
                    errors.not_found(f"{path}.{group}[{number}].resources.claims[{index}]", used.get("name"))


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
        exactly_one(constraint, item_path, errors, fields=("matchAttribute", "distinctAttribute"))
        for name in constraint.keys() - {"requests"}:
            if "/" not in constraint[name]:
                errors.invalid(f"{item_path}.{name}", constraint[name], "must include a domain")
    for item_path, holder in (*constraints, *_configurations(devices, path, errors)):
        for nested_path, name in list_items(holder, f"{item_path}.requests", errors):
            if name not in known:
                errors.invalid(nested_path, name, _NO_REQUEST)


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


def _configurations(tree: JsonObject, path: str, errors: FieldErrors) -> list[tuple[str, JsonObject]]:
    found = list(list_items(tree, f"{path}.config", errors))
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
    if errors.check_present(request, "deviceClassName", path):
        errors.each(
            f"{path}.deviceClassName", request["deviceClassName"], names.subdomain(request["deviceClassName"])
        )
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
    amounts = request.get("capacity", {}).get("requests", {})
    if len(amounts) > MAX_ITEMS:
        errors.too_many(f"{path}.capacity.requests", len(amounts), MAX_ITEMS)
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
    if sum(bool(tree.get(name)) for name in fields) != 1:
        errors.required(path, f"exactly one of {', '.join(f'`{name}`' for name in fields)} is required")
