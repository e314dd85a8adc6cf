"""Validates APIServices (kube-aggregator's pkg/apis/apiregistration/validation)."""

import base64

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.lib.json_types import JsonObject

MAX_GROUP_PRIORITY = 20000
MAX_VERSION_PRIORITY = 1000


def api_service(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate an APIService."""
    spec = tree.get("spec", {})
    group = spec.get("group", "")
    version = spec.get("version", "")
    _name(tree["metadata"].get("name", ""), f"{version}.{group}", errors)
    if group:
        errors.each("spec.group", group, names.subdomain(group))
    elif version != "v1":
        errors.required("spec.group", "only v1 may have an empty group and it better be legacy kube")
    errors.each("spec.version", version, names.label_1035(version))
    for field, maximum in (
        ("groupPriorityMinimum", MAX_GROUP_PRIORITY),
        ("versionPriority", MAX_VERSION_PRIORITY),
    ):
        value = spec.get(field, 0)
        if not 0 < value <= maximum:
            errors.invalid(f"spec.{field}", value, f"must be positive and less than {maximum}")
    service = spec.get("service")
    if service is None:
        _local(spec, errors)
        return
    for field in ("namespace", "name"):
        if not service.get(field):
            errors.required(f"spec.service.{field}")
    for problem in names.port_number(service.get("port", 443)):
        errors.invalid("spec.service.port", service.get("port"), f"port is not valid: {problem}")
    if spec.get("insecureSkipTLSVerify") and spec.get("caBundle"):
        errors.invalid(
            "spec.insecureSkipTLSVerify", value=True, detail="may not be true if caBundle is present"
        )


def status(tree: JsonObject, _old: JsonObject, errors: FieldErrors) -> None:
    """Validate the conditions in the status of an APIService.

    Args:
        tree: The whole APIService after the write, not only its status.
        _old: The stored APIService. This rule does not use it.
    """
    for index, condition in enumerate(tree.get("status", {}).get("conditions", ())):
        if condition.get("status") not in ("True", "False", "Unknown"):
            errors.unsupported(
                f"status.conditions[{index}].status",
                condition.get("status", ""),
                ("False", "True", "Unknown"),
            )


def _name(name: str, expected: str, errors: FieldErrors) -> None:
    if name != expected:
        errors.invalid("metadata.name", name, f'must be `spec.version+"."+spec.group`: "{expected}"')


def _local(spec: JsonObject, errors: FieldErrors) -> None:
    """Check that a local APIService, which references no Service, has no TLS settings."""
    if spec.get("caBundle"):
        size = len(base64.b64decode(spec["caBundle"]))
        errors.invalid("spec.caBundle", f"{size} bytes", "local APIServices may not have a caBundle")
    if spec.get("insecureSkipTLSVerify"):
        errors.invalid(
            "spec.insecureSkipTLSVerify",
            value=True,
            detail="local APIServices may not have insecureSkipTLSVerify",
        )
