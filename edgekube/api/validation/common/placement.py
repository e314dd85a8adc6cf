"""Validation of a pod's affinity and topology spread constraints."""

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.common.label_selector import label_selector
from edgekube.lib.json_types import JsonObject

_REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
_PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"
_WEIGHT = "must be in the range 1-100"
_UNSATISFIABLE = ("DoNotSchedule", "ScheduleAnyway")


def placement(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    """Check a PodSpec's affinity and topologySpreadConstraints."""
    affinity = spec.get("affinity", {})
    if "nodeAffinity" in affinity:
        _node_affinity(affinity["nodeAffinity"], f"{path}.affinity.nodeAffinity", errors)
    for field in ("podAffinity", "podAntiAffinity"):
        if field in affinity:
            _pod_affinity(affinity[field], f"{path}.affinity.{field}", errors)
    _spread(spec.get("topologySpreadConstraints", ()), f"{path}.topologySpreadConstraints", errors)


def node_requirement(term: JsonObject, path: str, errors: FieldErrors) -> None:
    """Check a NodeSelectorRequirement."""
    operator = term.get("operator", "")
    values = term.get("values", ())
    if operator in ("In", "NotIn"):
        if not values:
            errors.required(f"{path}.values", "must be specified when `operator` is 'In' or 'NotIn'")
    elif operator in ("Exists", "DoesNotExist"):
        if values:
            errors.forbidden(
                f"{path}.values", "may not be specified when `operator` is 'Exists' or 'DoesNotExist'"
            )
    elif operator in ("Gt", "Lt"):
        if len(values) != 1:
            errors.required(
                f"{path}.values", "must be specified single value when `operator` is 'Lt' or 'Gt'"
            )
    else:
        errors.invalid(f"{path}.operator", operator, "not a valid selector operator")
    errors.each(f"{path}.key", term.get("key", ""), names.qualified(term.get("key", "")))


def node_selector(selector: JsonObject, path: str, errors: FieldErrors) -> None:
    """Check a NodeSelector."""
    terms = selector.get("nodeSelectorTerms", ())
    here = f"{path}.nodeSelectorTerms"
    if not terms:
        errors.required(here, "must have at least one node selector term")
    for index, term in enumerate(terms):
        _node_term(term, f"{here}[{index}]", errors)


def _node_affinity(affinity: JsonObject, path: str, errors: FieldErrors) -> None:
    if _REQUIRED in affinity:
        node_selector(affinity[_REQUIRED], f"{path}.{_REQUIRED}", errors)
    for index, preferred in enumerate(affinity.get(_PREFERRED, ())):
        here = f"{path}.{_PREFERRED}[{index}]"
        _weight(preferred, here, errors)
        _node_term(preferred.get("preference", {}), f"{here}.preference", errors)


def _node_term(term: JsonObject, path: str, errors: FieldErrors) -> None:
    for index, requirement in enumerate(term.get("matchExpressions", ())):
        node_requirement(requirement, f"{path}.matchExpressions[{index}]", errors)
    for index, requirement in enumerate(term.get("matchFields", ())):
        _node_field(requirement, f"{path}.matchFields[{index}]", errors)


def _node_field(requirement: JsonObject, path: str, errors: FieldErrors) -> None:
    """Nodes are chosen by one field only, their name."""
    key = requirement.get("key", "")
    values = requirement.get("values", ())
    if requirement.get("operator") not in ("In", "NotIn"):
        errors.invalid(f"{path}.operator", requirement.get("operator", ""), "not a valid selector operator")
    elif len(values) != 1:
        errors.required(
            f"{path}.values",
            "must be only one value when `operator` is 'In' or 'NotIn' for node field selector",
        )
    if key != "metadata.name":
        errors.invalid(f"{path}.key", key, "not a valid field selector key")
        return
    for number, value in enumerate(values):
        errors.each(f"{path}.values[{number}]", value, names.subdomain(value))


def _pod_affinity(affinity: JsonObject, path: str, errors: FieldErrors) -> None:
    for index, term in enumerate(affinity.get(_REQUIRED, ())):
        _pod_term(term, f"{path}.{_REQUIRED}[{index}]", errors)
    for index, preferred in enumerate(affinity.get(_PREFERRED, ())):
        here = f"{path}.{_PREFERRED}[{index}]"
        _weight(preferred, here, errors)
        _pod_term(preferred.get("podAffinityTerm", {}), f"{here}.podAffinityTerm", errors)


def _pod_term(term: JsonObject, path: str, errors: FieldErrors) -> None:
    for field in ("labelSelector", "namespaceSelector"):
        if field in term:
            label_selector(term[field], f"{path}.{field}", errors)
    for index, namespace in enumerate(term.get("namespaces", ())):
        errors.each(f"{path}.namespaces[{index}]", namespace, names.label(namespace))
    _topology_key(term, path, errors)

    for field in ("matchLabelKeys", "mismatchLabelKeys"):
        _label_keys(term, field, path, errors)


def _topology_key(term: JsonObject, path: str, errors: FieldErrors) -> None:
    key = term.get("topologyKey", "")
    if key:
        errors.each(f"{path}.topologyKey", key, names.qualified(key))
    else:
        errors.required(f"{path}.topologyKey", "can not be empty")


def _weight(preferred: JsonObject, path: str, errors: FieldErrors) -> None:
    weight = preferred.get("weight", 0)
    if not 1 <= weight <= 100:
        errors.invalid(f"{path}.weight", weight, _WEIGHT)


def _spread(constraints: list[JsonObject], path: str, errors: FieldErrors) -> None:
    seen = set()
    for index, constraint in enumerate(constraints):
        here = f"{path}[{index}]"
        if constraint.get("maxSkew", 0) <= 0:
            errors.invalid(f"{here}.maxSkew", constraint.get("maxSkew", 0), "must be greater than zero")
        if not constraint.get("topologyKey"):
            errors.required(f"{here}.topologyKey", "can not be empty")
        errors.one_of(constraint, "whenUnsatisfiable", here, supported=_UNSATISFIABLE)
        key = f"{{{constraint.get('topologyKey', '')}, {constraint.get('whenUnsatisfiable', '')}}}"
        if key in seen:
            errors.duplicate(f"{here}.{{topologyKey, whenUnsatisfiable}}", key)
        seen.add(key)
        if "labelSelector" in constraint:
            label_selector(constraint["labelSelector"], f"{here}.labelSelector", errors)
        _domains(constraint, here, errors)


def _domains(constraint: JsonObject, path: str, errors: FieldErrors) -> None:
    least = constraint.get("minDomains")
    if least is not None and least <= 0:
        errors.invalid(f"{path}.minDomains", least, "must be greater than 0")
    if least is not None and constraint.get("whenUnsatisfiable") != "DoNotSchedule":
        errors.invalid(
            f"{path}.minDomains",
            least,
            f"can only use minDomains if whenUnsatisfiable=DoNotSchedule, not {constraint.get('whenUnsatisfiable')}",
        )
    for field in ("nodeAffinityPolicy", "nodeTaintsPolicy"):
        if field in constraint:
            errors.one_of(constraint, field, path, supported=("Honor", "Ignore"))
    _label_keys(constraint, "matchLabelKeys", path, errors)


def _label_keys(term: JsonObject, field: str, path: str, errors: FieldErrors) -> None:
    if field in term and "labelSelector" not in term:
        errors.forbidden(f"{path}.{field}", "must not be specified when labelSelector is not set")
    for index, key in enumerate(term.get(field, ())):
        errors.each(f"{path}.{field}[{index}]", key, names.qualified(key))
