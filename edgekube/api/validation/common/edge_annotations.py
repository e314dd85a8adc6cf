"""Validates the edgekube-specific annotations of Pods and Nodes."""

from collections.abc import Mapping

from edgekube.api.edge.board_annotations import CONNECTION_ANNOTATION, LINK_KINDS
from edgekube.api.edge.budgets import PARSERS
from edgekube.api.edge.offline_policy import RUN, STOP, WHEN_OFFLINE
from edgekube.api.field_errors import FieldErrors
from edgekube.api.helpers.annotations import annotations_of
from edgekube.lib.json_types import JsonObject


def offline_policy(annotations: Mapping[str, str], path: str, errors: FieldErrors) -> None:
    """Validate the annotation that selects whether a pod runs or stops while its node is offline.

    Args:
        annotations: All annotations of a pod or a pod template.
        path: The field path of the annotation map in error messages, such as "metadata.annotations".
    """
    if (value := annotations.get(WHEN_OFFLINE, RUN)) not in {RUN, STOP}:
        errors.invalid(f"{path}[{WHEN_OFFLINE}]", value, f'must be "{RUN}" or "{STOP}"')


def offline_policy_update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Reject changes to the annotation that selects whether a pod stops when its node is offline.

    If the pod is set to stop, changes to its tolerations are rejected too. An offline node would not receive
    either change. The server could then treat the pod as stopped while it is still running.

    Args:
        tree: The updated Pod.
        old: The stored Pod, before the update.
    """
    stops, stopped_before = (annotations_of(each).get(WHEN_OFFLINE) == STOP for each in (tree, old))
    if stops != stopped_before:
        errors.forbidden(
            f"metadata.annotations[{WHEN_OFFLINE}]",
            "may not change on an existing pod. Set it in the workload's pod template, or recreate the pod",
        )
    elif stops and tree.get("spec", {}).get("tolerations") != old.get("spec", {}).get("tolerations"):
        errors.forbidden(
            "spec.tolerations", f"may not change on a pod that has the annotation {WHEN_OFFLINE}={STOP}"
        )


def budgets(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate the annotations that limit a Node's daily network traffic and flash writes."""
    annotations = annotations_of(tree)
    for name in sorted(PARSERS.keys() & annotations.keys()):
        try:
            PARSERS[name](annotations[name])
        except ValueError as error:
            errors.invalid(f"metadata.annotations[{name}]", annotations[name], str(error))


def connection_type(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate the annotation that declares the type of a Node's network connection.

    Without this check, a misspelling of the value `metered` would be ignored, which could cause data charges.
    """
    if (value := annotations_of(tree).get(CONNECTION_ANNOTATION)) and value not in LINK_KINDS:
        errors.invalid(
            f"metadata.annotations[{CONNECTION_ANNOTATION}]", value, f"must be {' or '.join(LINK_KINDS)}"
        )
