"""Validation of updates of Pods: mutable and immutable fields."""

from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.common.edge_annotations import when_cut_off_update
from edgekube.api.validation.pods.pod_spec import pod_spec
from edgekube.lib.json_types import JsonObject

_FROZEN = (
    "pod updates may not change fields other than `spec.containers[*].image`,`spec.initContainers[*].image`,"
    "`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),"
    "`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)"
)
_REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
_LISTS = {"containers": "containers", "initContainers": "init containers"}


def pod(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check an update of a Pod's metadata and spec."""
    spec = tree.get("spec", {})
    before = old.get("spec", {})
    if not _same_containers(spec, before, errors):
        return
    when_cut_off_update(tree, old, errors)
    _deadline(spec, before, errors)
    _tolerations(spec, before, errors)
    _gates(spec, before, errors)
    if before.get("schedulingGates"):
        spec = _while_gated(spec, before, errors)
    changed = _changed(spec, before)
    if changed:
        errors.forbidden("spec", "\n".join((_FROZEN, *(f"spec.{name} differs" for name in changed))))


def ephemeral_containers(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check an update through the `ephemeralcontainers` subresource: containers may be added."""
    spec = tree.get("spec", {})
    before = old.get("spec", {})
    now = {one.get("name"): one for one in spec.get("ephemeralContainers", ())}
    for index, one in enumerate(before.get("ephemeralContainers", ())):
        if now.get(one.get("name")) != one:
            errors.forbidden(
                f"spec.ephemeralContainers[{index}]",
                f'existing ephemeral containers "{one.get("name")}" may not be changed or removed',
            )
    pod_spec(spec, "spec", errors)


def _same_containers(spec: JsonObject, before: JsonObject, errors: FieldErrors) -> bool:
    same = True
    for field, name in _LISTS.items():
        if len(spec.get(field, ())) != len(before.get(field, ())):
            errors.forbidden(f"spec.{field}", f"pod updates may not add or remove {name}")
            same = False
    return same


def _deadline(spec: JsonObject, before: JsonObject, errors: FieldErrors) -> None:
    had = before.get("activeDeadlineSeconds")
    wanted = spec.get("activeDeadlineSeconds")
    if had is None:
        return
    if wanted is None:
        errors.invalid(
            "spec.activeDeadlineSeconds", wanted, "must not update from a positive integer to nil value"
        )
    elif wanted > had:
        errors.invalid("spec.activeDeadlineSeconds", wanted, "must be less than or equal to previous value")


def _tolerations(spec: JsonObject, before: JsonObject, errors: FieldErrors) -> None:
    now = [_untimed(one) for one in spec.get("tolerations", ())]
    if any(_untimed(one) not in now for one in before.get("tolerations", ())):
        errors.forbidden(
            "spec.tolerations", "existing toleration can not be modified except its tolerationSeconds"
        )


def _untimed(toleration: JsonObject) -> JsonObject:
    return {key: value for key, value in toleration.items() if key != "tolerationSeconds"}


def _gates(spec: JsonObject, before: JsonObject, errors: FieldErrors) -> None:
    had = [gate.get("name") for gate in before.get("schedulingGates", ())]
    for index, gate in enumerate(spec.get("schedulingGates", ())):
        if gate.get("name") not in had:
            errors.forbidden(
                f"spec.schedulingGates[{index}].name",
                f"only deletion is allowed, but found new scheduling gate '{gate.get('name')}'",
            )


def _while_gated(spec: JsonObject, before: JsonObject, errors: FieldErrors) -> JsonObject:
    """Check the node selection of a pod with scheduling gates, which may only become narrower (KEP-3838); return the rest."""
    had = before.get("nodeSelector", {})
    now = spec.get("nodeSelector", {})
    if any(now.get(key) != value for key, value in had.items()):
        errors.invalid(
            "spec.nodeSelector",
            now,
            "only additions to spec.nodeSelector are allowed (no mutations or deletions)",
        )
    was = before.get("affinity", {})
    wanted = spec.get("affinity", {})
    _node_affinity(wanted.get("nodeAffinity", {}), was.get("nodeAffinity", {}), errors)
    rest = {key: value for key, value in wanted.items() if key != "nodeAffinity"}
    if "nodeAffinity" in was:
        rest["nodeAffinity"] = was["nodeAffinity"]
    return {**spec, "nodeSelector": had, "affinity": rest}


def _node_affinity(now: JsonObject, had: JsonObject, errors: FieldErrors) -> None:
    path = f"spec.affinity.nodeAffinity.{_REQUIRED}"
    before = had.get(_REQUIRED)
    after = now.get(_REQUIRED)
    if before is None:
        return
    terms = (after or {}).get("nodeSelectorTerms", ())
    old_terms = before.get("nodeSelectorTerms", ())
    if len(terms) != len(old_terms):
        errors.invalid(
            f"{path}.nodeSelectorTerms",
            list(terms),
            "no additions/deletions to non-empty NodeSelectorTerms list are allowed",
        )
        return
    for index, (term, old_term) in enumerate(zip(terms, old_terms, strict=True)):
        for field in ("matchExpressions", "matchFields"):
            kept = old_term.get(field, [])
            if term.get(field, [])[: len(kept)] != kept:
                errors.invalid(
                    f"{path}.nodeSelectorTerms[{index}]",
                    term,
                    "only additions are allowed (no mutations or deletions)",
                )
                break


def _changed(spec: JsonObject, before: JsonObject) -> list[str]:
    """Return the fields that differ once all that may change is put aside."""
    left = _frozen(spec)
    right = _frozen(before)
    if before.get("terminationGracePeriodSeconds", 0) < 0 and spec.get("terminationGracePeriodSeconds") == 1:
        left["terminationGracePeriodSeconds"] = before["terminationGracePeriodSeconds"]
    return sorted(name for name in left.keys() | right.keys() if left.get(name) != right.get(name))


def _frozen(spec: JsonObject) -> JsonObject:
    kept = {
        name: value
        for name, value in spec.items()
        if name not in ("activeDeadlineSeconds", "tolerations", "schedulingGates") and value not in ({}, [])
    }
    for field in _LISTS:
        if field in kept:
            kept[field] = [
                {name: value for name, value in one.items() if name != "image"} for one in kept[field]
            ]
    return kept
