"""Validates the selectors, pod templates and status counters that workload kinds share."""

from edgekube.api import names
from edgekube.api.edge.pod_config import SERVER_ONLY
from edgekube.api.edge.pod_rollouts import DOWNLOADS_FOR_ANNOTATION, SKIP_QUOTAS_ANNOTATION
from edgekube.api.edge.staged_rollouts import POLICY_ANNOTATION
from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.common import metadata
from edgekube.api.validation.common.label_selector import label_selector, matches
from edgekube.api.validation.pods import pod_spec
from edgekube.api.validation.pods.pod_annotations import pod_annotations, profiles_match
from edgekube.lib.json_types import JsonObject

_AT_MOST = (
    ("readyReplicas", "replicas"),
    ("updatedReplicas", "replicas"),
    ("currentReplicas", "replicas"),
    ("fullyLabeledReplicas", "replicas"),
    ("availableReplicas", "readyReplicas"),
)


def workload(tree: JsonObject, kind: str, errors: FieldErrors) -> None:
    """Validate the selector and pod template of a Deployment, ReplicaSet, StatefulSet or DaemonSet.

    Args:
        tree: The whole object.
        kind: The kind of the object, such as "DaemonSet". It is used only in error messages.
    """
    spec = tree.get("spec", {})
    selector = spec.get("selector")
    template = spec.get("template", {})
    if selector is None:
        errors.required("spec.selector")
    else:
        label_selector(selector, "spec.selector", errors)
        if not selector.get("matchLabels") and not selector.get("matchExpressions"):
            errors.invalid("spec.selector", selector, f"empty selector is invalid for {kind.lower()}")
        elif not matches(selector, template.get("metadata", {}).get("labels", {})):
            errors.invalid(
                "spec.template.metadata.labels",
                template.get("metadata", {}).get("labels", {}),
                "`selector` does not match template `labels`",
            )
    pod_template(template, "spec.template", errors)
    if policy := (tree.get("metadata", {}).get("annotations") or {}).get(POLICY_ANNOTATION):
        errors.each(f"metadata.annotations[{POLICY_ANNOTATION}]", policy, names.subdomain(policy))
    if POLICY_ANNOTATION in template.get("metadata", {}).get("annotations", {}):
        errors.forbidden(
            f"spec.template.metadata.annotations[{POLICY_ANNOTATION}]",
            "has no effect in the pod template. Move it to the workload's own metadata.annotations",
        )
    inner = template.get("spec", {})
    if inner.get("restartPolicy", "Always") != "Always":
        errors.unsupported("spec.template.spec.restartPolicy", inner["restartPolicy"], ("Always",))
    if "activeDeadlineSeconds" in inner:
        errors.forbidden(
            "spec.template.spec.activeDeadlineSeconds", f"activeDeadlineSeconds in {kind} is not Supported"
        )


def counts(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that the counters in a workload's status are non-negative and consistent.

    Args:
        tree: The whole object after the write.
        old: The stored object.
    """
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
    """Validate a PodTemplateSpec.

    Args:
        path: The field path of the template, such as "spec.template".
    """
    meta = template.get("metadata", {})
    metadata.labels(meta.get("labels", {}), f"{path}.labels", errors)
    annotations = meta.get("annotations", {})
    annotations_path = f"{path}.annotations"
    metadata.annotations(annotations, annotations_path, errors)
    for name in (*SERVER_ONLY, DOWNLOADS_FOR_ANNOTATION, SKIP_QUOTAS_ANNOTATION):
        if name in annotations:
            errors.forbidden(f"{annotations_path}[{name}]", "only the server sets this annotation, on pods")
    pod_annotations(annotations, template.get("spec", {}), annotations_path, errors=errors)
    profiles_match(annotations, template.get("spec", {}), f"{path}.spec", errors=errors)
    pod_spec.pod_spec(template.get("spec", {}), f"{path}.spec", errors)
    if template.get("spec", {}).get("ephemeralContainers"):
        errors.forbidden(
            f"{path}.spec.ephemeralContainers", "ephemeral containers not allowed in pod template"
        )


def update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update does not change the selector of a Deployment, ReplicaSet or DaemonSet.

    Args:
        tree: The updated workload.
        old: The stored workload.
    """
    errors.unchanged(tree.get("spec", {}), old.get("spec", {}), "selector", "spec")
