"""Validation of resource.k8s.io (pkg/apis/resource/validation), and of the claims that pods name."""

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
    """Check a DeviceClass."""
    spec = tree.get("spec", {})
    _selectors(spec, "spec", errors)
    _configurations(spec, "spec", errors)
    name = spec.get("extendedResourceName")
    if name is not None and (not is_extended(name) or names.qualified(name)):
        errors.invalid("spec.extendedResourceName", name, "must be a valid extended resource name")


def claim(tree: JsonObject, errors: FieldErrors) -> None:
    """Check a ResourceClaim."""
    _device_claim(tree.get("spec", {}).get("devices", {}), "spec.devices", errors)


def template(tree: JsonObject, errors: FieldErrors) -> None:
    """Check a ResourceClaimTemplate."""
    spec = tree.get("spec", {})
    metadata.labels(spec.get("metadata", {}).get("labels", {}), "spec.metadata.labels", errors)
    _device_claim(spec.get("spec", {}).get("devices", {}), "spec.spec.devices", errors)


def spec_unchanged(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check an update of a claim or a template."""
    errors.unchanged(tree, old, "spec", "")


def claim_status(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check a write to a ResourceClaim's status."""
    status = tree.get("status", {})
    before = old.get("status", {})
    users = []
    for where, user in list_items(status, "status.reservedFor", errors, limit=MAX_RESERVATIONS):
        users.append(user.get("uid"))
        for name in ("resource", "name", "uid") if user not in before.get("reservedFor", ()) else ():
            errors.given(user, name, where)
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
    for where, result in list_items(
        status.get("allocation", {}).get("devices", {}), "status.allocation.devices.results", errors
    ):
        if result.get("request") not in requests:
            errors.invalid(f"{where}.request", result.get("request", ""), _NO_REQUEST)
        driver_name(result, where, errors)
        errors.each(f"{where}.device", result.get("device", ""), names.label(result.get("device", "")))
        allocated.add(_device_id(result))
    for where, device in list_items(status, "status.devices", errors):
        if _device_id(device) not in allocated:
            errors.invalid(where, _device_id(device), "must be an allocated device in the claim")

        conditions.standard(device.get("conditions", ()), f"{where}.conditions", errors)


def _device_id(tree: JsonObject) -> str:
    return "/".join(filter(None, map(tree.get, ("driver", "pool", "device", "shareID"))))


def driver_name(tree: JsonObject, path: str, errors: FieldErrors) -> None:
    """Check the field `driver`."""
    if errors.given(tree, "driver", path):
        errors.each(f"{path}.driver", tree["driver"], names.subdomain(tree["driver"].lower()))


def pod_claims(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    """Check `resourceClaims` of a pod's spec, and that its containers name only those."""
    entries = named_items(spec, f"{path}.resourceClaims", errors) if "resourceClaims" in spec else []
    sources = ("resourceClaimName", "resourceClaimTemplateName")
    for where, entry in entries:
        exactly_one(entry, where, errors, fields=sources)
        for name in filter(entry.get, sources):
            errors.each(f"{where}.{name}", entry[name], names.subdomain(entry[name]))
    for group in ("initContainers", "containers"):
        for number, container in enumerate(spec.get(group, ())):
            for index, used in enumerate(container.get("resources", {}).get("claims", ())):
                if all(entry.get("name") != used.get("name") for _, entry in entries):
                    errors.not_found(f"{path}.{group}[{number}].resources.claims[{index}]", used.get("name"))


def _device_claim(devices: JsonObject, path: str, errors: FieldErrors) -> None:
    for where, request in named_items(devices, f"{path}.requests", errors):
        exactly_one(request, where, errors, fields=("exactly", "firstAvailable"))
        if "exactly" in request:
            _request(request["exactly"], f"{where}.exactly", errors)
        for below, alternative in named_items(
            request, f"{where}.firstAvailable", errors, limit=MAX_SUBREQUESTS
        ):
            _request(alternative, below, errors)
    constraints = list(list_items(devices, f"{path}.constraints", errors))
    known = _request_names(devices)
    for where, constraint in constraints:
        exactly_one(constraint, where, errors, fields=("matchAttribute", "distinctAttribute"))
        for name in constraint.keys() - {"requests"}:
            if "/" not in constraint[name]:
                errors.invalid(f"{where}.{name}", constraint[name], "must include a domain")
    for where, holder in (*constraints, *_configurations(devices, path, errors)):
        for below, name in list_items(holder, f"{where}.requests", errors):
            if name not in known:
                errors.invalid(below, name, _NO_REQUEST)


def _request_names(devices: JsonObject) -> set[str]:
    requests = devices.get("requests", ())
    below = (
        f"{one.get('name')}/{each.get('name')}" for one in requests for each in one.get("firstAvailable", ())
    )
    return {*(one.get("name") for one in requests), *below}


def _configurations(tree: JsonObject, path: str, errors: FieldErrors) -> list[tuple[str, JsonObject]]:
    found = list(list_items(tree, f"{path}.config", errors))
    for where, config in found:
        if errors.given(config, "opaque", where):
            driver_name(config["opaque"], f"{where}.opaque", errors)
            parameters = config["opaque"].get("parameters")
            here = f"{where}.opaque.parameters"
            if not isinstance(parameters, dict):
                errors.invalid(here, "<value omitted>", "parameters must be a valid JSON object")
            elif len(msgspec.json.encode(parameters)) > MAX_PARAMETER_BYTES:
                errors.too_long(here, MAX_PARAMETER_BYTES)
    return found


def _request(request: JsonObject, path: str, errors: FieldErrors) -> None:
    if errors.given(request, "deviceClassName", path):
        errors.each(
            f"{path}.deviceClassName", request["deviceClassName"], names.subdomain(request["deviceClassName"])
        )
    errors.one_of(request, "allocationMode", path, supported=("All", "ExactCount"))
    errors.at_least(request, "count", path, least=1)
    if request.get("allocationMode") == "All" and request.get("count"):
        errors.invalid(
            f"{path}.count", request["count"], "must not be specified when allocationMode is 'All'"
        )
    for where, toleration in list_items(request, f"{path}.tolerations", errors, limit=MAX_TAINTS):
        errors.one_of(toleration, "operator", where, supported=("Equal", "Exists"))
        if "effect" in toleration:
            errors.one_of(toleration, "effect", where, supported=("NoExecute", "NoSchedule", "None"))
        errors.well_formed(toleration, where, key=names.qualified, value=names.label_value)
    amounts = request.get("capacity", {}).get("requests", {})
    if len(amounts) > MAX_ITEMS:
        errors.too_many(f"{path}.capacity.requests", len(amounts), MAX_ITEMS)
    for name, amount in amounts.items():
        if amount.startswith("-"):
            errors.invalid(f"{path}.capacity.requests[{name}]", amount, NOT_NEGATIVE)
    _selectors(request, path, errors)


def _selectors(tree: JsonObject, path: str, errors: FieldErrors) -> None:
    from edgekube.api.cel.value_size import check_selector_size  # noqa: PLC0415 - it imports this package

    for where, selector in list_items(tree, f"{path}.selectors", errors):
        text = selector.get("cel", {}).get("expression", "")
        if len(text) > MAX_EXPRESSION_BYTES:
            errors.too_long(f"{where}.cel.expression", MAX_EXPRESSION_BYTES)
        elif text not in CLASS_SELECTORS:
            try:
                compile_with(text, ("device",))
                check_selector_size(text)
                if why := type_error(text, {"device": _DEVICE}, "bool", "dyn"):
                    errors.invalid(f"{where}.cel.expression", text, why)
            except CelError as error:
                errors.invalid(f"{where}.cel.expression", text, str(error))


def list_items(
    tree: JsonObject, path: str, errors: FieldErrors, *, limit: int = MAX_ITEMS
) -> Iterator[tuple[str, Any]]:
    """Yield paths and items of the list that `path` ends in, unless it is too long."""
    found = tree.get(path.rpartition(".")[2], ())
    if len(found) > limit:
        errors.too_many(path, len(found), limit)
    else:
        yield from ((f"{path}[{index}]", each) for index, each in enumerate(found))


def named_items(
    tree: JsonObject, path: str, errors: FieldErrors, *, limit: int = MAX_ITEMS
) -> list[tuple[str, JsonObject]]:
    """Return paths and items of a list whose items have unique names."""
    found = list(list_items(tree, path, errors, limit=limit))
    twice = repeated(each.get("name") for _, each in found)
    for index, (where, each) in enumerate(found):
        name = each.get("name", "")
        errors.each(f"{where}.name", name, names.label(name))
        if index in twice:
            errors.duplicate(f"{where}.name", name)
    return found


def exactly_one(tree: JsonObject, path: str, errors: FieldErrors, *, fields: Sequence[str]) -> None:
    """Check that one of the fields is set."""
    if sum(bool(tree.get(name)) for name in fields) != 1:
        errors.required(path, f"exactly one of {', '.join(f'`{name}`' for name in fields)} is required")
