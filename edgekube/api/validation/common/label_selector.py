"""Validation of label selectors."""

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.api.selector_operators import expression_matches
from edgekube.api.validation.common import metadata
from edgekube.lib.json_types import JsonObject

_WITH_VALUES = ("In", "NotIn")
_WITHOUT_VALUES = ("Exists", "DoesNotExist")


def label_selector(selector: JsonObject, path: str, errors: FieldErrors) -> None:
    """Check a LabelSelector."""
    metadata.labels(selector.get("matchLabels", {}), f"{path}.matchLabels", errors)
    for index, term in enumerate(selector.get("matchExpressions", ())):
        here = f"{path}.matchExpressions[{index}]"
        operator = term.get("operator", "")
        values = term.get("values", ())
        if operator in _WITH_VALUES and not values:
            errors.required(f"{here}.values", "must be specified when `operator` is 'In' or 'NotIn'")
        elif operator in _WITHOUT_VALUES and values:
            errors.forbidden(
                f"{here}.values", "may not be specified when `operator` is 'Exists' or 'DoesNotExist'"
            )
        elif operator not in (*_WITH_VALUES, *_WITHOUT_VALUES):
            errors.invalid(f"{here}.operator", operator, "not a valid selector operator")
        errors.each(f"{here}.key", term.get("key", ""), names.qualified(term.get("key", "")))
        for number, value in enumerate(values):
            errors.each(f"{here}.values[{number}]", value, names.label_value(value))


def matches(selector: JsonObject, labels: JsonObject) -> bool:
    """Whether labels fulfil a LabelSelector."""
    wanted = selector.get("matchLabels", {}).items()
    if any(labels.get(key) != value for key, value in wanted):
        return False
    return all(
        expression_matches(term["operator"], term.get("values", ()), label=labels.get(term.get("key", "")))
        for term in selector.get("matchExpressions", ())
        # `label_selector` reports an unknown operator.
        if term.get("operator") in (*_WITH_VALUES, *_WITHOUT_VALUES)
    )
