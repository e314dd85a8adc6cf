"""Validates Nodes."""

from edgekube.api import names, quantity
from edgekube.api.field_errors import NOT_NEGATIVE, FieldErrors
from edgekube.api.validation.common.edge_annotations import budgets, connection_type
from edgekube.lib.json_types import JsonObject

_EFFECTS = ("NoSchedule", "PreferNoSchedule", "NoExecute")


def node(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate the taints, pod CIDRs, annotations and status of a Node."""
    spec = tree.get("spec", {})
    _taints(spec.get("taints", ()), errors)
    for index, text in enumerate(spec.get("podCIDRs", ())):
        errors.each(f"spec.podCIDRs[{index}]", text, names.cidr(text))
    if len(cidrs := spec.get("podCIDRs", ())) > len({":" in text for text in cidrs}):
        errors.invalid("spec.podCIDRs", cidrs, "may specify no more than one CIDR for each IP family")
    connection_type(tree, errors)
    status(tree, {}, errors)


def status(tree: JsonObject, _old: JsonObject, errors: FieldErrors) -> None:
    """Validate a Node's resource quantities and its annotations for daily traffic and write limits.

    A status update must pass these checks too. Otherwise, a status update could store an invalid Node. Later
    updates, such as cordoning or tainting that Node, would then be rejected.

    Args:
        tree: The whole Node after the write, not only its status.
        _old: The stored Node. This rule does not use it.
    """
    budgets(tree, errors)
    for part in ("capacity", "allocatable"):
        for name, amount in tree.get("status", {}).get(part, {}).items():
            if quantity.parse(amount) < 0:
                errors.invalid(f"status.{part}[{name}]", amount, NOT_NEGATIVE)


def update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update does not change a Node's pod CIDRs or provider ID once they are set.

    Args:
        tree: The updated Node.
        old: The stored Node, before the update.
    """
    spec = tree.get("spec", {})
    before = old.get("spec", {})
    for field, path, name in (
        ("podCIDRs", "spec.podCIDRs", "podCIDR"),
        ("providerID", "spec.providerID", "providerID"),
    ):
        if before.get(field) and spec.get(field) != before[field]:
            errors.forbidden(path, f'node updates may not change {name} except from "" to valid')


def _taints(taints: list[JsonObject], errors: FieldErrors) -> None:
    seen = set()
    for index, taint in enumerate(taints):
        path = f"spec.taints[{index}]"
        key = taint.get("key", "")
        effect = taint.get("effect", "")
        errors.each(f"{path}.key", key, names.qualified(key))
        errors.each(f"{path}.value", taint.get("value", ""), names.label_value(taint.get("value", "")))
        errors.one_of(taint, "effect", path, supported=_EFFECTS)
        if (key, effect) in seen:
            errors.duplicate(path, taint)
        seen.add((key, effect))
