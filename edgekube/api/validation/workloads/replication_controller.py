"""Validates ReplicationControllers and PodTemplates (pkg/apis/core/validation)."""

from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.common import metadata
from edgekube.api.validation.workloads import workload
from edgekube.lib.json_types import JsonObject


def replication_controller(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a ReplicationController."""
    spec = tree.get("spec", {})
    selector = spec.get("selector", {})
    template = spec.get("template")
    for name in ("replicas", "minReadySeconds"):
        errors.at_least(spec, name, "spec")
    if not selector:
        errors.required("spec.selector")
    metadata.labels(selector, "spec.selector", errors)
    if template is None:
        errors.required("spec.template")
        return
    labels = template.get("metadata", {}).get("labels", {})
    if selector and not selector.items() <= labels.items():
        errors.invalid("spec.template.metadata.labels", labels, "`selector` does not match template `labels`")
    workload.pod_template(template, "spec.template", errors)
    policy = template.get("spec", {}).get("restartPolicy", "Always")
    if policy != "Always":
        errors.unsupported("spec.template.spec.restartPolicy", policy, ("Always",))

    if "activeDeadlineSeconds" in template.get("spec", {}):
        message = "activeDeadlineSeconds in ReplicationController is not Supported"
        errors.forbidden("spec.template.spec.activeDeadlineSeconds", message)


def pod_template(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a PodTemplate."""
    workload.pod_template(tree.get("template", {}), "template", errors)
