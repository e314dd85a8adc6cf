"""Validation of resource.k8s.io (pkg/apis/resource/validation), and of the claims that pods name."""

from collections.abc import Iterator, Sequence
from typing import Any

from edgekube.api.cel import CelError, compile_with
from edgekube.api.cel.value_size import check_selector_size
from edgekube.api.devices import CLASS_SELECTORS
from edgekube.api.validation import metadata, names
from edgekube.api.validation.field_errors import FieldErrors, repeated

Tree = dict[str, Any]
MAX_ITEMS, MAX_SUBREQUESTS, MAX_SLICE_DEVICES, MAX_RESERVATIONS = 32, 8, 128, 256
MAX_EXPRESSION_BYTES = 10 * 1024


def device_class(tree: Tree, errors: FieldErrors) -> None:
    """Check a DeviceClass."""
    _selectors(tree.get("spec", {}), "spec", errors)


def claim(tree: Tree, errors: FieldErrors) -> None:
    """Check a ResourceClaim."""
    _device_claim(tree.get("spec", {}).get("devices", {}), "spec.devices", errors)


def template(tree: Tree, errors: FieldErrors) -> None:
    """Check a ResourceClaimTemplate."""
    spec = tree.get("spec", {})
    metadata.labels(spec.get("metadata", {}).get("labels", {}), "spec.metadata.labels", errors)
    _device_claim(spec.get("spec", {}).get("devices", {}), "spec.spec.devices", errors)


def spec_unchanged(tree: Tree, old: Tree, errors: FieldErrors) -> None:
    """Check an update of a claim or a template."""
    errors.unchanged(tree, old, "spec", "")


def claim_status(tree: Tree, old: Tree, errors: FieldErrors) -> None:
    """Check a write to a ResourceClaim's status."""
    status, before = tree.get("status", {}), old.get("status", {})
    users = [
        each.get("uid") for _, each in _items(status, "status.reservedFor", errors, limit=MAX_RESERVATIONS)
    ]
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


def resource_slice(tree: Tree, errors: FieldErrors) -> None:
    """Check a ResourceSlice."""
    spec = tree.get("spec", {})
    if errors.given(spec, "driver", "spec"):
        errors.each("spec.driver", spec["driver"], names.subdomain(spec["driver"].lower()))
    errors.given(spec.get("pool", {}), "name", "spec.pool")
    errors.at_least(spec.get("pool", {}), "resourceSliceCount", "spec.pool", least=1)
    _one_of(spec, "spec", errors, fields=("nodeName", "nodeSelector", "allNodes", "perDeviceNodeSelection"))
    _named(spec, "spec.devices", errors, limit=MAX_SLICE_DEVICES)


def slice_update(tree: Tree, old: Tree, errors: FieldErrors) -> None:
    """Check what may not change of a ResourceSlice."""
    spec, before = tree.get("spec", {}), old.get("spec", {})
    for name in ("driver", "nodeName"):
        errors.unchanged(spec, before, name, "spec")
    errors.unchanged(spec.get("pool", {}), before.get("pool", {}), "name", "spec.pool")


def pod_claims(spec: Tree, path: str, errors: FieldErrors) -> None:
    """Check `resourceClaims` of a pod's spec, and that its containers name only those."""
    entries = _named(spec, f"{path}.resourceClaims", errors) if "resourceClaims" in spec else []
    sources = ("resourceClaimName", "resourceClaimTemplateName")
    for where, entry in entries:
        _one_of(entry, where, errors, fields=sources)
        for name in filter(entry.get, sources):
            errors.each(f"{where}.{name}", entry[name], names.subdomain(entry[name]))
    for group in ("initContainers", "containers"):
        for number, container in enumerate(spec.get(group, ())):
            for index, used in enumerate(container.get("resources", {}).get("claims", ())):
                if all(entry.get("name") != used.get("name") for _, entry in entries):
                    errors.not_found(f"{path}.{group}[{number}].resources.claims[{index}]", used.get("name"))


def _device_claim(devices: Tree, path: str, errors: FieldErrors) -> None:
    known = set()
    for where, request in _named(devices, f"{path}.requests", errors):
        known.add(request.get("name"))
        _one_of(request, where, errors, fields=("exactly", "firstAvailable"))
        if "exactly" in request:
            _request(request["exactly"], f"{where}.exactly", errors)
        for below, alternative in _named(request, f"{where}.firstAvailable", errors, limit=MAX_SUBREQUESTS):
            known.add(f"{request.get('name')}/{alternative.get('name')}")
            _request(alternative, below, errors)
    for where, constraint in _items(devices, f"{path}.constraints", errors):
        _one_of(constraint, where, errors, fields=("matchAttribute", "distinctAttribute"))
        for below, name in _items(constraint, f"{where}.requests", errors):
            if name not in known:
                errors.invalid(below, name, "must be the name of a request in the claim")


def _request(request: Tree, path: str, errors: FieldErrors) -> None:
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
    if request.get("adminAccess"):
        errors.forbidden(f"{path}.adminAccess", "admin access to devices is not supported")
    _selectors(request, path, errors)


def _selectors(tree: Tree, path: str, errors: FieldErrors) -> None:
    for where, selector in _items(tree, f"{path}.selectors", errors):
        text = selector.get("cel", {}).get("expression", "")
        if len(text) > MAX_EXPRESSION_BYTES:
            errors.too_long(f"{where}.cel.expression", MAX_EXPRESSION_BYTES)
        elif text not in CLASS_SELECTORS:
            try:
                compile_with(text, ("device",))
                check_selector_size(text)
            except CelError as error:
                errors.invalid(f"{where}.cel.expression", text, str(error))


def _items(
    tree: Tree, path: str, errors: FieldErrors, *, limit: int = MAX_ITEMS
) -> Iterator[tuple[str, Any]]:
    """Yield paths and items of the list that `path` ends in, unless it is too long."""
    found = tree.get(path.rpartition(".")[2], ())
    if len(found) > limit:
        errors.too_many(path, len(found), limit)
    else:
        yield from ((f"{path}[{index}]", each) for index, each in enumerate(found))


def _named(tree: Tree, path: str, errors: FieldErrors, *, limit: int = MAX_ITEMS) -> list[tuple[str, Tree]]:
    found = list(_items(tree, path, errors, limit=limit))
    twice = repeated(each.get("name") for _, each in found)
    for index, (where, each) in enumerate(found):
        name = each.get("name", "")
        errors.each(f"{where}.name", name, names.label(name))
        if index in twice:
            errors.duplicate(f"{where}.name", name)
    return found


def _one_of(tree: Tree, path: str, errors: FieldErrors, *, fields: Sequence[str]) -> None:
    if sum(bool(tree.get(name)) for name in fields) != 1:
        errors.required(path, f"exactly one of {', '.join(f'`{name}`' for name in fields)} is required")
