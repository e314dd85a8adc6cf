"""Validates the affinity and the topology spread constraints of a pod."""

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors, repeated
from edgekube.api.validation.common.label_selector import label_selector, set_operator
from edgekube.lib.json_types import JsonObject

_REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
_PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"
_WEIGHT = "must be in the range 1-100"
_UNSATISFIABLE = ("DoNotSchedule", "ScheduleAnyway")


def placement(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    """Validate the affinity and the topologySpreadConstraints of a PodSpec.

    Args:
        path: The field path of the PodSpec in error messages.
    """
    affinity = spec.get("affinity", {})
    if "nodeAffinity" in affinity:
        _node_affinity(affinity["nodeAffinity"], f"{path}.affinity.nodeAffinity", errors)
    for field in ("podAffinity", "podAntiAffinity"):
        if field in affinity:
            _pod_affinity(affinity[field], f"{path}.affinity.{field}", errors)
    _spread(spec.get("topologySpreadConstraints", ()), f"{path}.topologySpreadConstraints", errors)


def node_requirement(term: JsonObject, path: str, errors: FieldErrors) -> None:
    """Validate a NodeSelectorRequirement.

    Args:
        term: One requirement, with `key`, `operator` and `values`. It is not a whole NodeSelectorTerm.
        path: The field path of the requirement in error messages.
    """
    if term.get("operator") not in ("Gt", "Lt"):
        set_operator(term, path, errors)
    elif len(term.get("values", ())) != 1:
        errors.required(f"{path}.values", "must be specified single value when `operator` is 'Lt' or 'Gt'")
    errors.each(f"{path}.key", term.get("key", ""), names.qualified(term.get("key", "")))


def node_selector(selector: JsonObject, path: str, errors: FieldErrors) -> None:
    """Validate a NodeSelector.

    Args:
        selector: An object with `nodeSelectorTerms`. It is not the `nodeSelector` label map of a PodSpec.
        path: The field path of the selector in error messages, such as "spec.nodeAffinity.required".
    """
    terms = selector.get("nodeSelectorTerms", ())
    item_path = f"{path}.nodeSelectorTerms"
    if not terms:
        errors.required(item_path, "must have at least one node selector term")
    for index, term in enumerate(terms):
        _node_term(term, f"{item_path}[{index}]", errors)
        # Kubernetes does not check the values of a preferred term, so this is not part of `_node_term`.
        for number, requirement in enumerate(term.get("matchExpressions", ())):
            for value in requirement.get("values", ()):
                values_path = f"{item_path}[{index}].matchExpressions[{number}].values"
                errors.each(values_path, value, names.label_value(value))


def _node_affinity(affinity: JsonObject, path: str, errors: FieldErrors) -> None:
    if _REQUIRED in affinity:
        node_selector(affinity[_REQUIRED], f"{path}.{_REQUIRED}", errors)
    for index, preferred in enumerate(affinity.get(_PREFERRED, ())):
        item_path = f"{path}.{_PREFERRED}[{index}]"
        _weight(preferred, item_path, errors)
        _node_term(preferred.get("preference", {}), f"{item_path}.preference", errors)


def _node_term(term: JsonObject, path: str, errors: FieldErrors) -> None:
    for index, requirement in enumerate(term.get("matchExpressions", ())):
        node_requirement(requirement, f"{path}.matchExpressions[{index}]", errors)
    for index, requirement in enumerate(term.get("matchFields", ())):
        _node_field(requirement, f"{path}.matchFields[{index}]", errors)


def _node_field(requirement: JsonObject, path: str, errors: FieldErrors) -> None:
    """Validate a matchFields requirement. The only supported field is the node's name."""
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
        item_path = f"{path}.{_PREFERRED}[{index}]"
        _weight(preferred, item_path, errors)
        _pod_term(preferred.get("podAffinityTerm", {}), f"{item_path}.podAffinityTerm", errors)


def _pod_term(term: JsonObject, path: str, errors: FieldErrors) -> None:
    for field in ("labelSelector", "namespaceSelector"):
        if field in term:
            label_selector(term[field], f"{path}.{field}", errors)
    for index, namespace in enumerate(term.get("namespaces", ())):
        errors.each(f"{path}.namespaces[{index}]", namespace, names.label(namespace))
    _topology_key(term, path, errors)

    for field in ("matchLabelKeys", "mismatchLabelKeys"):
        _label_keys(term, field, path, errors)
    for key in sorted(set(term.get("matchLabelKeys", ())) & set(term.get("mismatchLabelKeys", ()))):
        errors.invalid(f"{path}.matchLabelKeys", key, "exists in both matchLabelKeys and mismatchLabelKeys")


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
    seen: set[str] = set()
    for index, constraint in enumerate(constraints):
        item_path = f"{path}[{index}]"
        if constraint.get("maxSkew", 0) <= 0:
            errors.invalid(f"{item_path}.maxSkew", constraint.get("maxSkew", 0), "must be greater than zero")
        if not constraint.get("topologyKey"):
            errors.required(f"{item_path}.topologyKey", "can not be empty")
        errors.one_of(constraint, "whenUnsatisfiable", item_path, supported=_UNSATISFIABLE)
        key = f"{{{constraint.get('topologyKey', '')}, {constraint.get('whenUnsatisfiable', '')}}}"
        errors.not_repeated(f"{item_path}.{{topologyKey, whenUnsatisfiable}}", key, seen=seen)
        if "labelSelector" in constraint:
            label_selector(constraint["labelSelector"], f"{item_path}.labelSelector", errors)
        _domains(constraint, item_path, errors)


def _domains(constraint: JsonObject, path: str, errors: FieldErrors) -> None:
    min_domains = constraint.get("minDomains")
    errors.at_least(constraint, "minDomains", path, least=1)
    if min_domains is not None and constraint.get("whenUnsatisfiable") != "DoNotSchedule":
        errors.invalid(
            f"{path}.minDomains",
            min_domains,
            (
                "can only use minDomains if whenUnsatisfiable=DoNotSchedule, not "
                f"{constraint.get('whenUnsatisfiable')}"
            ),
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
    if field == "matchLabelKeys" and field in term:
        # The API server has already added one expression for each key to the selector of a Pod.
        selector = term.get("labelSelector", {})
        keys = [
            *selector.get("matchLabels", ()),
            *(each["key"] for each in selector.get("matchExpressions", ())),
        ]
        for key in sorted({keys[index] for index in repeated(keys)} & set(term[field])):
            errors.invalid(f"{path}.{field}", key, "exists in both matchLabelKeys and labelSelector")
