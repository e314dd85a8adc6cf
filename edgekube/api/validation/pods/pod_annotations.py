"""Validates the annotations of Pods and pod templates that Kubernetes interprets.

Most of them predate a field with the same meaning, and must not contradict that field.
"""

import re
from collections.abc import Mapping

from edgekube.api.field_errors import FieldErrors
from edgekube.api.helpers.annotations import APPARMOR_PREFIX, MIRROR_ANNOTATION
from edgekube.api.validation.common.containers import all_containers
from edgekube.api.validation.common.edge_annotations import offline_policy
from edgekube.api.validation.common.embedded_json import objects_in
from edgekube.api.validation.pods.pod_spec import tolerations
from edgekube.api.validation.pods.volumes import relative_path
from edgekube.lib.json_types import JsonObject

CONTAINER_SECCOMP = "container.seccomp.security.alpha.kubernetes.io/"
POD_SECCOMP = "seccomp.security.alpha.kubernetes.io/pod"
DELETION_COST = "controller.kubernetes.io/pod-deletion-cost"
TOLERATIONS = "scheduler.alpha.kubernetes.io/tolerations"
_LOCALHOST = "localhost/"
_PROFILES = {
    "runtime/default": "RuntimeDefault",
    "docker/default": "RuntimeDefault",
    "unconfined": "Unconfined",
}


def pod_annotations(
    annotations: Mapping[str, str], spec: JsonObject, path: str, *, errors: FieldErrors
) -> None:
    """Validate the annotations of a Pod or a pod template.

    Args:
        spec: The PodSpec, which must contain the containers that the annotations name.
        path: The field path of the annotations, for error messages.
    """
    offline_policy(annotations, path, errors)
    container_names = {container.get("name") for _, container in all_containers(spec, "")}
    for key, text in annotations.items():
        item_path = f"{path}[{key}]"
        if key == MIRROR_ANNOTATION and not spec.get("nodeName"):
            errors.invalid(item_path, text, "must set spec.nodeName if mirror pod annotation is set")
        elif key == DELETION_COST and not _is_int32(text):
            errors.invalid(item_path, text, "must be a 32bit integer")
        elif key == TOLERATIONS:
            tolerations(objects_in(text, item_path, errors), item_path, errors)
        elif key == POD_SECCOMP or key.startswith(CONTAINER_SECCOMP):
            _seccomp(text, item_path, errors)
        elif key.startswith(APPARMOR_PREFIX):
            if (name := key.removeprefix(APPARMOR_PREFIX)) not in container_names:
                errors.invalid(item_path, name, "container not found")
            if text not in {"", "runtime/default", "unconfined"} and not text.startswith(_LOCALHOST):
                errors.invalid(item_path, text, f'invalid AppArmor profile name: "{text}"')


def profiles_match(
    annotations: Mapping[str, str], spec: JsonObject, path: str, *, errors: FieldErrors
) -> None:
    """Check that seccomp and AppArmor annotations agree with the security contexts.

    Args:
        path: The field path of the PodSpec, for error messages.
    """
    pairs = [(path, spec, "seccompProfile", POD_SECCOMP)]
    for item_path, container in all_containers(spec, path):
        pairs.append((item_path, container, "seccompProfile", CONTAINER_SECCOMP + container["name"]))
        pairs.append((item_path, container, "appArmorProfile", APPARMOR_PREFIX + container["name"]))
    for owner_path, owner, field, key in pairs:
        profile = owner.get("securityContext", {}).get(field)
        if profile is not None and key in annotations and profile != _profile(annotations[key]):
            errors.forbidden(f"{owner_path}.securityContext.{field}", f"must match the annotation {key}")


def unchanged(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update does not add, change or remove a Pod's mirror or AppArmor annotations.

    Drains, evictions and Services rely on the mirror annotation.

    Args:
        tree: The updated Pod.
        old: The stored Pod.
    """
    current, before = (each.get("metadata", {}).get("annotations") or {} for each in (tree, old))
    for key in sorted({key for key, _ in current.items() ^ before.items()}):
        if key == MIRROR_ANNOTATION or key.startswith(APPARMOR_PREFIX):
            action = "remove or update" if key in before else "add"
            subject = "mirror pod annotation" if key == MIRROR_ANNOTATION else "AppArmor annotations"
            errors.forbidden(f"metadata.annotations[{key}]", f"may not {action} {subject}")


def _is_int32(text: str) -> bool:
    return re.fullmatch("0|-[0-9]{1,10}|[1-9][0-9]{0,9}", text) is not None and -(2**31) <= int(text) < 2**31


def _seccomp(text: str, path: str, errors: FieldErrors) -> None:
    if text.startswith(_LOCALHOST):
        relative_path(text.removeprefix(_LOCALHOST), path, errors)
    elif text not in _PROFILES:
        errors.invalid(path, text, "must be a valid seccomp profile")


def _profile(annotation: str) -> JsonObject:
    """Return the profile field that has the same meaning as an annotation."""
    if annotation.startswith(_LOCALHOST):
        return {"type": "Localhost", "localhostProfile": annotation.removeprefix(_LOCALHOST)}
    return {"type": _PROFILES.get(annotation)}
