"""Validates Ingresses and IngressClasses (pkg/apis/networking/validation)."""

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.api.helpers.annotations import INGRESS_CLASS_ANNOTATION
from edgekube.lib.json_types import JsonObject

_PATH_TYPES = ("Exact", "ImplementationSpecific", "Prefix")
_SEQUENCES = ("//", "/./", "/../", "%2f", "%2F")
_SUFFIXES = ("/..", "/.")
_ABSOLUTE = "must be an absolute path"
_NO_ADDRESS = "must be a DNS name, not an IP address"
_CONTROLLER_LENGTH = 250


def ingress(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate an Ingress."""
    _spec(tree.get("spec", {}), errors)


def new_ingress(tree: JsonObject, errors: FieldErrors) -> None:
    """Check that a new Ingress does not name different classes in its annotation and its spec."""
    name = tree.get("metadata", {}).get("annotations", {}).get(INGRESS_CLASS_ANNOTATION)
    if name is not None and tree.get("spec", {}).get("ingressClassName", name) != name:
        errors.invalid(
            f"annotations.{INGRESS_CLASS_ANNOTATION}",
            name,
            "must match `ingressClassName` when both are specified",
        )


def status(tree: JsonObject, _old: JsonObject, errors: FieldErrors) -> None:
    """Validate the load balancer addresses in the status of an Ingress.

    Args:
        tree: The whole Ingress after the write, not only its status.
        _old: The stored Ingress. This rule does not use it.
    """
    balancer = tree.get("status", {}).get("loadBalancer", {})
    for index, entry in enumerate(balancer.get("ingress", ())):
        path = f"status.loadBalancer.ingress[{index}]"
        errors.well_formed(entry, path, ip=names.ip_address)
        if name := entry.get("hostname"):
            errors.each(f"{path}.hostname", name, names.subdomain(name))
            if not names.ip_address(name):
                errors.invalid(f"{path}.hostname", name, _NO_ADDRESS)


def _spec(spec: JsonObject, errors: FieldErrors) -> None:
    rules = spec.get("rules")
    if not rules and "defaultBackend" not in spec:
        errors.invalid("spec", rules, "either `defaultBackend` or `rules` must be specified")
    if "defaultBackend" in spec:
        _backend(spec["defaultBackend"], "spec.defaultBackend", errors)
    for index, rule in enumerate(rules or ()):
        _rule(rule, f"spec.rules[{index}]", errors)
    for index, entry in enumerate(spec.get("tls", ())):
        for number, host in enumerate(entry.get("hosts", ())):
            errors.each(f"spec.tls[{index}].hosts[{number}]", host, _host(host))
        errors.well_formed(entry, f"spec.tls[{index}]", secretName=names.subdomain)
    name = spec.get("ingressClassName")
    if name is not None:
        errors.each("spec.ingressClassName", name, names.subdomain(name))


def _host(host: str) -> list[str]:
    return names.wildcard_subdomain(host) if "*" in host else names.subdomain(host)


def _rule(rule: JsonObject, path: str, errors: FieldErrors) -> None:
    host = rule.get("host", "")
    if host and not names.ip_address(host):
        errors.invalid(f"{path}.host", host, _NO_ADDRESS)
    elif host:
        errors.each(f"{path}.host", host, _host(host))
    http = rule.get("http")
    if http is None:
        return
    errors.check_present(http, "paths", f"{path}.http")
    for index, entry in enumerate(http.get("paths", ())):
        item_path = f"{path}.http.paths[{index}]"
        _path(entry, item_path, errors)
        _backend(entry.get("backend", {}), f"{item_path}.backend", errors)


def _path(entry: JsonObject, path: str, errors: FieldErrors) -> None:
    text = entry.get("path", "")
    kind = entry.get("pathType", "")
    if not kind:
        errors.required(f"{path}.pathType", "pathType must be specified")
        return
    if kind not in _PATH_TYPES:
        errors.unsupported(f"{path}.pathType", kind, _PATH_TYPES)
        return
    loose = kind == "ImplementationSpecific"
    if not text.startswith("/") and not (loose and not text):
        errors.invalid(f"{path}.path", text, _ABSOLUTE)
    if loose:
        return
    errors.each(
        f"{path}.path", text, [f"must not contain '{bad}'" for bad in _SEQUENCES if text and bad in text]
    )
    errors.each(f"{path}.path", text, [f"cannot end with '{bad}'" for bad in _SUFFIXES if text.endswith(bad)])


def _backend(backend: JsonObject, path: str, errors: FieldErrors) -> None:
    service = backend.get("service")
    resource = backend.get("resource")
    if service is not None and resource is not None:
        errors.invalid(path, "", "cannot set both resource and service backends")
    elif resource is not None:
        typed_reference(resource, f"{path}.resource", errors)
    elif service is not None:
        _service(service, path, errors)
    else:
        errors.invalid(path, "", "resource or service backend is required")


def _service(service: JsonObject, path: str, errors: FieldErrors) -> None:
    errors.present_and_well_formed(service, f"{path}.service", name=names.label)
    port = service.get("port", {})
    if port.get("name") and port.get("number"):
        errors.invalid(path, "", "cannot set both port name & port number")
    elif port.get("name"):
        errors.each(f"{path}.service.port.name", port["name"], names.port_name(port["name"]))
    elif port.get("number"):
        errors.each(f"{path}.service.port.number", port["number"], names.port_number(port["number"]))
    else:
        errors.required(path, "port name or number is required")


def typed_reference(reference: JsonObject, path: str, errors: FieldErrors) -> None:
    """Validate a TypedLocalObjectReference.

    Args:
        reference: An object with `kind`, `name` and an optional `apiGroup`.
        path: The field path of the reference in error messages.
    """
    group = reference.get("apiGroup")
    if group is not None:
        errors.each(f"{path}.apiGroup", group, names.subdomain(group))
    for field in ("kind", "name"):
        if value := reference.get(field):
            errors.each(f"{path}.{field}", value, names.path_segment(value))
        else:
            errors.required(f"{path}.{field}", f"{field} is required")


def ingress_class(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate an IngressClass."""
    spec = tree.get("spec", {})
    controller = spec.get("controller", "")
    if not controller:
        errors.required("spec.controller")
    elif len(controller) > _CONTROLLER_LENGTH:
        errors.too_long("spec.controller", _CONTROLLER_LENGTH)
    else:
        errors.each("spec.controller", controller, names.domain_prefixed_path(controller))
    if "parameters" in spec:
        _parameters(spec["parameters"], "spec.parameters", errors)


def ingress_class_update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update does not change the controller of an IngressClass.

    Args:
        tree: The updated IngressClass.
        old: The stored IngressClass, before the update.
    """
    errors.unchanged(tree.get("spec", {}), old.get("spec", {}), "controller", "spec")


def _parameters(reference: JsonObject, path: str, errors: FieldErrors) -> None:
    typed_reference(reference, path, errors)
    errors.one_of(reference, "scope", path, supported=("Cluster", "Namespace"))
    namespace = reference.get("namespace", "")
    scope = reference.get("scope")
    if scope == "Namespace" and not namespace:
        errors.required(f"{path}.namespace", "`parameters.scope` is set to 'Namespace'")
    elif scope == "Namespace":
        errors.each(f"{path}.namespace", namespace, names.label(namespace))
    elif scope == "Cluster" and "namespace" in reference:
        errors.forbidden(f"{path}.namespace", "`parameters.scope` is set to 'Cluster'")
