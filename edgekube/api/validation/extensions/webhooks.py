"""Validates admission webhook configurations (pkg/apis/admissionregistration/validation)."""

from collections.abc import Sequence
from urllib.parse import urlsplit

from edgekube.api import names
from edgekube.api.cel import CelError, compile_with
from edgekube.api.cel.admission import SCOPE
from edgekube.api.cel.type_checker import type_error
from edgekube.api.field_errors import FieldErrors, repeated
from edgekube.api.validation.common.label_selector import label_selector
from edgekube.lib.json_types import JsonObject

OPERATIONS = ("CONNECT", "CREATE", "DELETE", "UPDATE", "*")
SCOPES = ("*", "Cluster", "Namespaced")
REVIEW_VERSIONS = ("v1", "v1beta1")
MAX_MATCH_CONDITIONS = 64
_EXACTLY_ONE = "exactly one of url or service is required"
_SEGMENTS = 3


def validating(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a ValidatingWebhookConfiguration."""
    _hooks(tree, errors, mutating=False)


def mutating(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a MutatingWebhookConfiguration."""
    _hooks(tree, errors, mutating=True)


def _hooks(tree: JsonObject, errors: FieldErrors, *, mutating: bool) -> None:
    seen: set[str] = set()
    for index, hook in enumerate(tree.get("webhooks", ())):
        path = f"webhooks[{index}]"
        name = hook.get("name", "")
        if name:
            errors.each(f"{path}.name", name, _fully_qualified(name))
        else:
            errors.required(f"{path}.name")
        errors.not_repeated(f"{path}.name", name, seen=seen)
        _hook(hook, path, errors)
        if mutating:
            _choice(hook, "reinvocationPolicy", path, ("IfNeeded", "Never"), errors=errors)


def _hook(hook: JsonObject, path: str, errors: FieldErrors) -> None:
    for number, webhook_rule in enumerate(hook.get("rules", ())):
        rule(webhook_rule, f"{path}.rules[{number}]", errors)
    _choice(hook, "failurePolicy", path, ("Fail", "Ignore"), errors=errors)
    _choice(hook, "matchPolicy", path, ("Equivalent", "Exact"), errors=errors)
    effects = hook.get("sideEffects")
    if not effects:
        errors.required(f"{path}.sideEffects", "must specify one of None, NoneOnDryRun")
    else:
        _choice(hook, "sideEffects", path, ("None", "NoneOnDryRun"), errors=errors)
    seconds = hook.get("timeoutSeconds")
    if seconds is not None and not 1 <= seconds <= 30:
        errors.invalid(
            f"{path}.timeoutSeconds", seconds, "the timeout value must be between 1 and 30 seconds"
        )
    for field in ("namespaceSelector", "objectSelector"):
        if field in hook:
            label_selector(hook[field], f"{path}.{field}", errors)
    client_config(hook.get("clientConfig", {}), f"{path}.clientConfig", errors)
    review_versions(hook.get("admissionReviewVersions", ()), f"{path}.admissionReviewVersions", errors)
    match_conditions(hook.get("matchConditions", ()), f"{path}.matchConditions", errors, has_params=False)


def _fully_qualified(name: str) -> list[str]:
    problems = names.subdomain(name)
    if not problems and len(name.split(".")) < _SEGMENTS:
        return ["should be a domain with at least three segments separated by dots"]
    return problems


def _choice(
    tree: JsonObject, field: str, path: str, supported: Sequence[str], *, errors: FieldErrors
) -> None:
    """Check that an optional field has one of the supported values."""
    value = tree.get(field)
    if value is not None and value not in supported:
        errors.unsupported(f"{path}.{field}", value, supported)


def rule(webhook_rule: JsonObject, path: str, errors: FieldErrors) -> None:
    """Validate a RuleWithOperations.

    Args:
        webhook_rule: One rule of a webhook, or one resource rule of an admission policy.
        path: The field path of the rule in error messages.
    """
    operations = webhook_rule.get("operations", ())
    if not operations:
        errors.required(f"{path}.operations")
    if len(operations) > 1 and "*" in operations:
        errors.invalid(
            f"{path}.operations", operations, "if '*' is present, must not specify other operations"
        )
    for index, operation in enumerate(operations):
        if operation not in OPERATIONS:
            errors.unsupported(f"{path}.operations[{index}]", operation, OPERATIONS)
    for field, description in (("apiGroups", "API groups"), ("apiVersions", "API versions")):
        values = webhook_rule.get(field, ())
        if not values:
            errors.required(f"{path}.{field}")
        if len(values) > 1 and "*" in values:
            errors.invalid(
                f"{path}.{field}", values, f"if '*' is present, must not specify other {description}"
            )
    for index, version in enumerate(webhook_rule.get("apiVersions", ())):
        if not version:
            errors.required(f"{path}.apiVersions[{index}]")
    _resources(webhook_rule.get("resources", ()), f"{path}.resources", errors)
    _choice(webhook_rule, "scope", path, SCOPES, errors=errors)


def _resources(resources: list[str], path: str, errors: FieldErrors) -> None:
    if not resources:
        errors.required(path)
    matches_all = "*/*" in resources
    subs = {text[2:] for text in resources if text.startswith("*/")}
    bare = {text for text in resources if "/" not in text}
    if matches_all and len(resources) > 1:
        errors.invalid(path, resources, "if '*/*' is present, must not specify other resources")
        return
    for index, text in enumerate(resources):
        name, slash, sub = text.partition("/")
        if not text:
            errors.required(f"{path}[{index}]")
        elif slash and sub != "*" and f"{name}/*" in resources:
            errors.invalid(f"{path}[{index}]", text, f"if '{name}/*' is present, must not specify {text}")
        elif slash and name != "*" and sub in subs:
            errors.invalid(f"{path}[{index}]", text, f"if '*/{sub}' is present, must not specify {text}")
    if "*" in bare and len(bare) > 1:
        errors.invalid(
            path, resources, "if '*' is present, must not specify other resources without subresources"
        )


def client_config(config: JsonObject, path: str, errors: FieldErrors) -> None:
    """Validate a WebhookClientConfig, which must have either a URL or a Service reference.

    Args:
        path: The field path of the client configuration in error messages.
    """
    url = config.get("url")
    service = config.get("service")
    if (url is None) == (service is None):
        errors.required(path, _EXACTLY_ONE)
    elif url is not None:
        errors.each(f"{path}.url", url, _url(url))
    else:
        _service(service or {}, f"{path}.service", errors)


def _url(text: str) -> list[str]:
    problems = []
    try:
        parts = urlsplit(text)
        _ = parts.port  # Reading the port validates it.
    except ValueError as error:
        return [f"url must be a valid URL: {error}; desired format: https://host[/path]"]
    if parts.scheme != "https":
        problems.append("'https' is the only allowed URL scheme; desired format: https://host[/path]")
    if not parts.netloc or " " in text.partition("//")[2].partition("/")[0] or text != text.lstrip():
        problems.append("host must be specified; desired format: https://host[/path]")
    if "@" in parts.netloc:
        problems.append("user information is not permitted in the URL; desired format: https://host[/path]")
    if parts.fragment:
        problems.append("fragments are not permitted in the URL; desired format: https://host[/path]")
    if parts.query:
        problems.append("query parameters are not permitted in the URL; desired format: https://host[/path]")
    return problems


def _service(service: JsonObject, path: str, errors: FieldErrors) -> None:
    for field in ("name", "namespace"):
        if not service.get(field):
            errors.required(f"{path}.{field}", f"service {field} is required")
    port = service.get("port", 443)
    if names.port_number(port):
        errors.invalid(f"{path}.port", port, f"port is not valid: {names.port_number(port)[0]}")
    url_path = service.get("path")
    if not url_path:
        return
    if not url_path.startswith("/"):
        errors.invalid(f"{path}.path", url_path, "must start with a '/'")
    elif url_path != "/":
        for index, segment in enumerate(url_path[1:].removesuffix("/").split("/")):
            problems = (
                [f": {problem}" for problem in names.subdomain(segment)] if segment else [" may not be empty"]
            )
            errors.each(f"{path}.path", url_path, [f"segment[{index}]{problem}" for problem in problems])


def review_versions(versions: Sequence[str], path: str, errors: FieldErrors) -> None:
    """Check the versions of AdmissionReview or ConversionReview that a webhook accepts."""
    if not versions:
        errors.required(path, f"must specify one of {', '.join(REVIEW_VERSIONS)}")
        return
    duplicates = repeated(versions)
    for index, version in enumerate(versions):
        if index in duplicates:
            errors.invalid(f"{path}[{index}]", version, "duplicate version")
        errors.each(f"{path}[{index}]", version, names.label_1035(version))
    if not set(versions) & set(REVIEW_VERSIONS):
        errors.invalid(path, list(versions), f"must include at least one of {', '.join(REVIEW_VERSIONS)}")


def compiles(expression: str, path: str, errors: FieldErrors) -> bool:
    """Check that a CEL expression compiles, and return whether it does.

    Args:
        path: The field path of the expression, for error messages.
    """
    try:
        compile_with(expression, SCOPE)
    except CelError as error:
        errors.invalid(path, expression, str(error))
        return False
    return True


def _condition(expression: str, path: str, errors: FieldErrors, *, has_params: bool) -> None:
    scope = {name: kind for name, kind in SCOPE.items() if name != "params" or has_params}
    if compiles(expression, path, errors) and (message := type_error(expression, scope, "bool")):
        errors.invalid(path, expression, message)


def match_conditions(
    conditions: Sequence[JsonObject], path: str, errors: FieldErrors, *, has_params: bool
) -> None:
    """Validate the matchConditions of a webhook or an admission policy.

    Args:
        conditions: The match conditions. Each has a `name` and a CEL `expression`.
        path: The field path of the list in error messages, such as "spec.matchConditions".
        has_params: Whether the expressions may use the variable `params`.
    """
    errors.at_most_items(path, conditions, limit=MAX_MATCH_CONDITIONS)
    seen: set[str] = set()
    for index, condition in enumerate(conditions):
        item_path = f"{path}[{index}]"
        name = condition.get("name", "")
        if not condition.get("expression", "").strip():
            errors.required(f"{item_path}.expression")
        else:
            _condition(condition["expression"], f"{item_path}.expression", errors, has_params=has_params)
        if not name:
            errors.required(f"{item_path}.name")
            continue
        errors.each(f"{item_path}.name", name, names.qualified(name))
        errors.not_repeated(f"{item_path}.name", name, seen=seen)
