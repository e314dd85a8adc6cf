"""Validates admission policies and their bindings (pkg/apis/admissionregistration/validation)."""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from edgekube.api import names
from edgekube.api.cel.admission import SCOPE, variable, with_variables
from edgekube.api.cel.cel_types import RESERVED_WORDS, CelType
from edgekube.api.cel.program import compile_expression
from edgekube.api.cel.type_checker import check as check_types
from edgekube.api.cel.type_checker import type_error
from edgekube.api.cel.values import CelError
from edgekube.api.field_errors import FieldErrors, repeated
from edgekube.api.validation.common import conditions
from edgekube.api.validation.common.label_selector import label_selector
from edgekube.api.validation.extensions.webhooks import compiles, match_conditions, rule
from edgekube.lib.json_types import JsonObject

MAX_ANNOTATIONS = 20
MAX_VALUE_EXPRESSION_BYTES = 5 << 10

_IDENTIFIER = re.compile("[A-Za-z_][A-Za-z0-9_]*")
_REASONS = ("Forbidden", "Invalid", "RequestEntityTooLarge", "Unauthorized")
_ACTIONS = ("Audit", "Deny", "Warn")
_NOT_FOUND = ("Allow", "Deny")
_REINVOCATIONS = ("IfNeeded", "Never")
_PATCHES = {"ApplyConfiguration": "applyConfiguration", "JSONPatch": "jsonPatch"}

_LISTS = (
    ("variables", "expression", ()),
    ("validations", "expression", ("bool",)),
    ("validations", "messageExpression", ("string",)),
    ("auditAnnotations", "valueExpression", ("string", "null")),
)


def policy(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a ValidatingAdmissionPolicy."""
    spec = tree.get("spec", {})
    _common(spec, errors)
    if not spec.get("validations") and not spec.get("auditAnnotations"):
        for field in ("validations", "auditAnnotations"):
            errors.required(f"spec.{field}", "validations or auditAnnotations must contain at least one item")
    for index, validation in enumerate(spec.get("validations", ())):
        _validation(validation, f"spec.validations[{index}]", errors)
    _annotations(spec.get("auditAnnotations", ()), tree.get("metadata", {}).get("name", ""), errors)


def status(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Validate the conditions and the type checking warnings of a ValidatingAdmissionPolicy."""
    conditions.of_status(tree, old, errors)
    for index, warning in enumerate(
        tree.get("status", {}).get("typeChecking", {}).get("expressionWarnings", ())
    ):
        path = f"status.typeChecking.expressionWarnings[{index}]"
        errors.check_present(warning, "warning", path)
        if not warning["fieldRef"].strip():
            errors.required(f"{path}.fieldRef")


def _common(spec: JsonObject, errors: FieldErrors) -> None:
    """Validate the fields that validating and mutating admission policies share."""
    if spec.get("failurePolicy") not in ("Fail", "Ignore"):
        errors.unsupported("spec.failurePolicy", spec.get("failurePolicy"), ("Fail", "Ignore"))
    if "paramKind" in spec:
        _param_kind(spec["paramKind"], "spec.paramKind", errors)
    if not spec.get("matchConstraints"):
        errors.required("spec.matchConstraints")
    else:
        constraints = spec["matchConstraints"]
        _match(constraints, "spec.matchConstraints", errors)
        errors.check_present(constraints, "resourceRules", "spec.matchConstraints")
    match_conditions(
        spec.get("matchConditions", ()), "spec.matchConditions", errors, has_params="paramKind" in spec
    )
    for index, definition in enumerate(spec.get("variables", ())):
        _variable(definition, f"spec.variables[{index}]", errors)
    check_expressions(spec, errors)


def mutating_policy(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a MutatingAdmissionPolicy."""
    spec = tree.get("spec", {})
    _common(spec, errors)
    if spec.get("reinvocationPolicy") not in _REINVOCATIONS:
        errors.unsupported("spec.reinvocationPolicy", spec.get("reinvocationPolicy", ""), _REINVOCATIONS)
    if not spec.get("mutations"):
        errors.required("spec.mutations", "mutations must contain at least one item")
    for index, mutation in enumerate(spec.get("mutations", ())):
        path = f"spec.mutations[{index}]"
        kind = mutation.get("patchType", "")
        field = _PATCHES.get(kind)
        if field is None:
            errors.one_of(mutation, "patchType", path, supported=sorted(_PATCHES))
            continue
        for other in _PATCHES.values():
            if other != field and other in mutation:
                errors.invalid(f"{path}.{other}", mutation[other], f"must not be set for patchType {kind}")
        if field in mutation:
            _expression(mutation[field], "expression", f"{path}.{field}", errors)
        else:
            errors.required(f"{path}.{field}", f"must be specified when patchType is {kind}")


def mutating_binding(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a MutatingAdmissionPolicyBinding."""
    _binding(tree.get("spec", {}), errors)


def binding(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a ValidatingAdmissionPolicyBinding."""
    spec = tree.get("spec", {})
    _binding(spec, errors)
    _actions(spec.get("validationActions", ()), errors)


def _binding(spec: JsonObject, errors: FieldErrors) -> None:
    errors.present_and_well_formed(spec, "spec", policyName=names.subdomain)
    if "paramRef" in spec:
        _param_ref(spec["paramRef"], "spec.paramRef", errors)
    if "matchResources" in spec:
        _match(spec["matchResources"], "spec.matchResources", errors)


def _actions(actions: Sequence[str], errors: FieldErrors) -> None:
    if not actions:
        errors.required("spec.validationActions")
    duplicates = repeated(actions)
    for index, action in enumerate(actions):
        if action not in _ACTIONS:
            errors.unsupported(f"spec.validationActions[{index}]", action, _ACTIONS)
        if index in duplicates:
            errors.duplicate(f"spec.validationActions[{index}]", action)
    if "Deny" in actions and "Warn" in actions:
        errors.invalid(
            "spec.validationActions",
            sorted(actions),
            (
                'must not contain both "Deny" and "Warn" (repeating the same validation failure '
                "information in the API response and headers serves no purpose)"
            ),
        )


def _match(match: JsonObject, path: str, errors: FieldErrors) -> None:
    if match.get("matchPolicy") not in ("Equivalent", "Exact"):
        errors.unsupported(f"{path}.matchPolicy", match.get("matchPolicy"), ("Equivalent", "Exact"))
    for field in ("namespaceSelector", "objectSelector"):
        label_selector(match.get(field, {}), f"{path}.{field}", errors)
    for field in ("resourceRules", "excludeResourceRules"):
        for index, resource_rule in enumerate(match.get(field, ())):
            item_path = f"{path}.{field}[{index}]"
            rule(resource_rule, item_path, errors)
            errors.unique(f"{item_path}.resourceNames", resource_rule.get("resourceNames", ()))
            for number, name in enumerate(resource_rule.get("resourceNames", ())):
                errors.each(f"{item_path}.resourceNames[{number}]", name, names.path_segment(name))


def _param_kind(kind: JsonObject, path: str, errors: FieldErrors) -> None:
    version = kind.get("apiVersion", "")
    kind_name = kind.get("kind", "")
    if not version:
        errors.required(f"{path}.apiVersion")
    elif version.count("/") > 1:
        errors.invalid(f"{path}.apiVersion", version, f"unexpected GroupVersion string: {version}")
    else:
        group, _, short_version = version.rpartition("/")
        errors.each(f"{path}.apiVersion", version, names.subdomain(group) if group else ())
        errors.each(f"{path}.apiVersion", version, names.label_1035(short_version))
    if not kind_name:
        errors.required(f"{path}.kind")
    else:
        errors.each(f"{path}.kind", kind_name, names.label_1035(kind_name.lower()))


def _param_ref(ref: JsonObject, path: str, errors: FieldErrors) -> None:
    name = ref.get("name")
    selector = ref.get("selector")
    if name and selector is not None:
        errors.forbidden(f"{path}.name", "name and selector are mutually exclusive")
    elif not name and selector is None:
        errors.required(path, "one of name or selector must be specified")
    if name:
        errors.each(f"{path}.name", name, names.path_segment(name))
    if selector is not None:
        label_selector(selector, f"{path}.selector", errors)
    if not ref.get("parameterNotFoundAction"):
        errors.required(f"{path}.parameterNotFoundAction")
    else:
        errors.one_of(ref, "parameterNotFoundAction", path, supported=_NOT_FOUND)


def _variable(variable: JsonObject, path: str, errors: FieldErrors) -> None:
    name = variable.get("name", "")
    if not name:
        errors.required(f"{path}.name")
    elif not _IDENTIFIER.fullmatch(name) or name in RESERVED_WORDS:
        errors.invalid(f"{path}.name", name, "name is not a valid CEL identifier")
    _expression(variable, "expression", path, errors)


def _validation(validation: JsonObject, path: str, errors: FieldErrors) -> None:
    _expression(validation, "expression", path, errors)
    if "messageExpression" in validation:
        _expression(validation, "messageExpression", path, errors)
    message = validation.get("message", "")
    if message and not message.strip():
        errors.invalid(f"{path}.message", message, "message must be non-empty if specified")
    elif "\n" in message.strip():
        errors.invalid(f"{path}.message", message, "message must not contain line breaks")
    errors.one_of_if_present(validation, path, reason=_REASONS)


def _expression(tree: JsonObject, field: str, path: str, errors: FieldErrors) -> None:
    text = tree.get(field, "")
    if text.strip():
        compiles(text, f"{path}.{field}", errors)
    else:
        errors.required(f"{path}.{field}", f"{field} is not specified")


def _annotations(annotations: list[JsonObject], policy_name: str, errors: FieldErrors) -> None:
    errors.at_most_items("spec.auditAnnotations", annotations, limit=MAX_ANNOTATIONS)
    seen: set[str] = set()
    for index, annotation in enumerate(annotations):
        path = f"spec.auditAnnotations[{index}]"
        key = annotation.get("key", "")
        errors.each(f"{path}.key", key, names.qualified(f"{policy_name}/{key}"))
        errors.at_most_bytes(annotation, path, valueExpression=MAX_VALUE_EXPRESSION_BYTES)
        _expression(annotation, "valueExpression", path, errors)
        errors.not_repeated(f"{path}.key", key, seen=seen)


def check_expressions(spec: JsonObject, errors: FieldErrors) -> None:
    """Validate the CEL expressions of an admission policy.

    An expression is invalid if it has the wrong result type or uses an undeclared variable. It may use
    `params` only if the policy has a `paramKind`.
    """
    declared: dict[str, CelType] = {}
    base_scope = {name: kind for name, kind in SCOPE.items() if name != "params" or "paramKind" in spec}
    for path, text, result_types, name in _expressions(spec):
        scope = with_variables(base_scope, declared)
        if path.endswith(".messageExpression"):
            scope = {key: kind for key, kind in scope.items() if key != "authorizer"}
        if name:
            declared[name] = variable(check_types(text, scope)[0])
        try:
            compile_expression(text)
        except CelError:
            continue  # `admission_policy` reports compilation errors.
        if message := type_error(text, scope, *result_types):
            errors.invalid(path, text, message)


def _expressions(spec: Mapping[str, Any]) -> Iterator[tuple[str, str, tuple[str, ...], str]]:
    """Yield a tuple for each CEL expression in an admission policy.

    The tuple holds the field path, the source text, the allowed result types and the name of the variable
    that the expression defines. The name is "" if the expression defines no variable.
    """
    for part, field, result_types in _LISTS:
        for index, entry in enumerate(spec.get(part, ())):
            if entry.get(field, "").strip():
                name = entry.get("name", "") if part == "variables" else ""
                yield f"spec.{part}[{index}].{field}", entry[field], result_types, name
    for index, mutation in enumerate(spec.get("mutations", ())):
        for field in ("applyConfiguration", "jsonPatch"):
            text = mutation.get(field, {}).get("expression", "")
            if text.strip():
                yield f"spec.mutations[{index}].{field}.expression", text, (), ""
