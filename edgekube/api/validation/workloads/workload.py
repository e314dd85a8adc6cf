"""Validation of workloads' selectors, pod templates and status."""

from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.common import metadata
from edgekube.api.validation.common.edge_annotations import when_cut_off
from edgekube.api.validation.common.label_selector import label_selector, matches
from edgekube.api.validation.pods import pod_spec
from edgekube.api.validation.pods.pod_fields import apparmor_annotations
from edgekube.lib.json_types import JsonObject

_AT_MOST = (
    ("readyReplicas", "replicas"),
    ("updatedReplicas", "replicas"),
    ("fullyLabeledReplicas", "replicas"),
    ("availableReplicas", "readyReplicas"),
)


def workload(tree: JsonObject, kind: str, errors: FieldErrors) -> None:
    """Check the selector and template of a Deployment or ReplicaSet."""
    spec = tree.get("spec", {})
    chosen = spec.get("selector")
    template = spec.get("template", {})
    if chosen is None:
        errors.required("spec.selector")
    else:
        label_selector(chosen, "spec.selector", errors)
        if not chosen.get("matchLabels") and not chosen.get("matchExpressions"):
            errors.invalid("spec.selector", chosen, f"empty selector is invalid for {kind.lower()}")
        elif not matches(chosen, template.get("metadata", {}).get("labels", {})):
            errors.invalid(
                "spec.template.metadata.labels",
                template.get("metadata", {}).get("labels", {}),
                "`selector` does not match template `labels`",
            )
    pod_template(template, "spec.template", errors)
    inner = template.get("spec", {})
    if inner.get("restartPolicy", "Always") != "Always":
        errors.unsupported("spec.template.spec.restartPolicy", inner["restartPolicy"], ("Always",))
    if "activeDeadlineSeconds" in inner:
        errors.forbidden(
            "spec.template.spec.activeDeadlineSeconds", f"activeDeadlineSeconds in {kind} is not Supported"
        )


def counts(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check a status whose numbers all count something."""
    status = tree.get("status", {})
    for name, value in status.items():
        if isinstance(value, int):
            errors.at_least(status, name, "status")

    for name, limit in _AT_MOST:
        if name in status and status[name] > status.get(limit, 0):
            errors.invalid(f"status.{name}", status[name], f"cannot be greater than status.{limit}")
    if (count := status.get("collisionCount", 0)) < old.get("status", {}).get("collisionCount", 0):
        errors.invalid("status.collisionCount", count, "cannot be decremented")


def pod_template(template: JsonObject, path: str, errors: FieldErrors) -> None:
    """Check a PodTemplateSpec."""
    meta = template.get("metadata", {})
    metadata.labels(meta.get("labels", {}), f"{path}.labels", errors)
    notes = meta.get("annotations", {})
    where = f"{path}.annotations"
    metadata.annotations(notes, where, errors)
    when_cut_off(notes, where, errors)
    apparmor_annotations(notes, template.get("spec", {}), where, errors=errors)
    pod_spec.pod_spec(template.get("spec", {}), f"{path}.spec", errors)
    if template.get("spec", {}).get("ephemeralContainers"):
        errors.forbidden(
            f"{path}.spec.ephemeralContainers", "ephemeral containers not allowed in pod template"
        )
