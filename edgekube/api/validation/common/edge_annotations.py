"""Validation of edgekube's own annotations of Pods and Nodes."""

from collections.abc import Mapping

from edgekube.api.edge.boards import LINK_ANNOTATION, LINK_KINDS
from edgekube.api.edge.budgets import PARSERS
from edgekube.api.edge.offline_policy import RUN, STOP, WHEN_CUT_OFF
from edgekube.api.field_errors import FieldErrors
from edgekube.lib.json_types import JsonObject


def when_cut_off(annotations: Mapping[str, str], path: str, errors: FieldErrors) -> None:
    """Check the annotation of a Pod or a template."""
    if (value := annotations.get(WHEN_CUT_OFF, RUN)) not in {RUN, STOP}:
        errors.invalid(f"{path}[{WHEN_CUT_OFF}]", value, f'must be "{RUN}" or "{STOP}"')


def when_cut_off_update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Refuse what a board that is away would not learn: the server would take a running pod for stopped."""
    now, before = (_annotations(each).get(WHEN_CUT_OFF) == STOP for each in (tree, old))
    if now != before:
        errors.forbidden(
            f"metadata.annotations[{WHEN_CUT_OFF}]", "may not change; set it in the pod's template"
        )
    elif now and tree.get("spec", {}).get("tolerations") != old.get("spec", {}).get("tolerations"):
        errors.forbidden("spec.tolerations", f"may not change in a pod with {WHEN_CUT_OFF}: {STOP}")


def budgets(tree: JsonObject, errors: FieldErrors) -> None:
    """Check the budgets of a Node."""
    annotations = _annotations(tree)
    for name in sorted(PARSERS.keys() & annotations.keys()):
        try:
            PARSERS[name](annotations[name])
        except ValueError as error:
            errors.invalid(f"metadata.annotations[{name}]", annotations[name], str(error))


def link(tree: JsonObject, errors: FieldErrors) -> None:
    """Check what a Node says of its link: a misspelt `metered` would cost money."""
    if (value := _annotations(tree).get(LINK_ANNOTATION)) and value not in LINK_KINDS:
        errors.invalid(
            f"metadata.annotations[{LINK_ANNOTATION}]", value, f"must be {' or '.join(LINK_KINDS)}"
        )


def _annotations(tree: JsonObject) -> Mapping[str, str]:
    return tree.get("metadata", {}).get("annotations") or {}
