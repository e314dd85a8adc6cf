"""Validates label selectors and matches them against labels."""

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.api.selector_operators import expression_matches
from edgekube.api.validation.common import metadata
from edgekube.lib.json_types import JsonObject

_WITH_VALUES = ("In", "NotIn")
_WITHOUT_VALUES = ("Exists", "DoesNotExist")


def label_selector(selector: JsonObject, path: str, errors: FieldErrors) -> None:
    """Validate a LabelSelector.

    Args:
        path: The field path of the selector in error messages.
    """
    metadata.labels(selector.get("matchLabels", {}), f"{path}.matchLabels", errors)
    for index, term in enumerate(selector.get("matchExpressions", ())):
        item_path = f"{path}.matchExpressions[{index}]"
        set_operator(term, item_path, errors)
        errors.each(f"{item_path}.key", term.get("key", ""), names.qualified(term.get("key", "")))
        for number, value in enumerate(term.get("values", ())):
            errors.each(f"{item_path}.values[{number}]", value, names.label_value(value))


def matches(selector: JsonObject, labels: JsonObject) -> bool:
    """Return whether the labels match a LabelSelector."""
    required = selector.get("matchLabels", {}).items()
    if any(labels.get(key) != value for key, value in required):
        return False
    return all(
        expression_matches(term["operator"], term.get("values", ()), label=labels.get(term.get("key", "")))
        for term in selector.get("matchExpressions", ())
        # Unknown operators are skipped here because `label_selector` reports them.
        if term.get("operator") in (*_WITH_VALUES, *_WITHOUT_VALUES)
    )


def set_operator(term: JsonObject, path: str, errors: FieldErrors) -> None:
    """Check that a requirement has a set-based operator, and has values only if the operator takes them."""
    operator = term.get("operator", "")
    values = term.get("values", ())
    if operator in _WITH_VALUES and not values:
        errors.required(f"{path}.values", "must be specified when `operator` is 'In' or 'NotIn'")
    elif operator in _WITHOUT_VALUES and values:
        errors.forbidden(
            f"{path}.values", "may not be specified when `operator` is 'Exists' or 'DoesNotExist'"
        )
    elif operator not in (*_WITH_VALUES, *_WITHOUT_VALUES):
        errors.invalid(f"{path}.operator", operator, "not a valid selector operator")
