"""Validates StatefulSets (pkg/apis/apps/validation)."""

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.common import metadata
from edgekube.api.validation.storage import claims
from edgekube.api.validation.workloads import workload
from edgekube.api.validation.workloads.deployment import is_zero, share_of_pods
from edgekube.lib.json_types import JsonObject

_MAY_CHANGE = (
    "replicas",
    "ordinals",
    "template",
    "updateStrategy",
    "revisionHistoryLimit",
    "persistentVolumeClaimRetentionPolicy",
    "minReadySeconds",
)
_FORBIDDEN = (
    "updates to statefulset spec for fields other than "
    + ", ".join(f"'{name}'" for name in _MAY_CHANGE[:-1])
    + " and 'minReadySeconds' are forbidden"
)
_ONLY_ROLLING = "only allowed for updateStrategy 'RollingUpdate'"


def stateful_set(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a StatefulSet."""
    spec = tree.get("spec", {})
    errors.one_of(spec, "podManagementPolicy", "spec", supported=("OrderedReady", "Parallel"))
    for name in ("replicas", "minReadySeconds"):
        errors.at_least(spec, name, "spec")
    errors.at_least(spec.get("ordinals", {}), "start", "spec.ordinals")
    _strategy(spec.get("updateStrategy", {}), errors)
    retention = spec.get("persistentVolumeClaimRetentionPolicy", {})
    for name in ("whenDeleted", "whenScaled"):
        errors.one_of(
            retention, name, "spec.persistentVolumeClaimRetentionPolicy", supported=("Delete", "Retain")
        )
    errors.well_formed(spec, "spec", serviceName=names.label)
    for number, claim in enumerate(spec.get("volumeClaimTemplates", ())):
        path = f"spec.volumeClaimTemplates[{number}].metadata"
        meta = claim.get("metadata", {})
        metadata.labels(meta.get("labels", {}), f"{path}.labels", errors)
        metadata.annotations(meta.get("annotations", {}), f"{path}.annotations", errors)
        errors.check_present(meta, "name", path)
        claims.claim_spec(claim.get("spec", {}), f"spec.volumeClaimTemplates[{number}].spec", errors)
    workload.workload(_with_claim_volumes(tree), "StatefulSet", errors)


def _with_claim_volumes(tree: JsonObject) -> JsonObject:
    """Return the StatefulSet with a volume for each claim template, as its pods will have."""
    spec = tree.get("spec", {})
    template = spec.get("template", {})
    inner = template.get("spec", {})
    claimed = [claim.get("metadata", {}).get("name", "") for claim in spec.get("volumeClaimTemplates", ())]
    known = {volume.get("name") for volume in inner.get("volumes", ())}
    claim_volumes = [
        {"name": name, "persistentVolumeClaim": {"claimName": name}}
        for name in dict.fromkeys(claimed)
        if name and name not in known
    ]
    if not claim_volumes:
        return tree
    inner = {**inner, "volumes": [*inner.get("volumes", ()), *claim_volumes]}
    return {**tree, "spec": {**spec, "template": {**template, "spec": inner}}}


def update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update does not change the immutable spec fields of a StatefulSet.

    Args:
        tree: The updated StatefulSet.
        old: The stored StatefulSet.
    """
    new = tree.get("spec", {})
    before = old.get("spec", {})
    if any(new.get(name) != before.get(name) for name in (new.keys() | before.keys()) - set(_MAY_CHANGE)):
        errors.forbidden("spec", _FORBIDDEN)


def _strategy(strategy: JsonObject, errors: FieldErrors) -> None:
    path = "spec.updateStrategy"
    rolling = strategy.get("rollingUpdate")
    errors.one_of(strategy, "type", path, supported=("OnDelete", "RollingUpdate"))
    if strategy.get("type") == "OnDelete" and rolling is not None:
        errors.invalid(f"{path}.rollingUpdate", rolling, _ONLY_ROLLING)
    if strategy.get("type") == "RollingUpdate" and rolling:
        errors.at_least(rolling, "partition", f"{path}.rollingUpdate")
        if (max_unavailable := rolling.get("maxUnavailable")) is not None:
            share_of_pods(max_unavailable, f"{path}.rollingUpdate.maxUnavailable", errors)
            if is_zero(max_unavailable):
                errors.invalid(f"{path}.rollingUpdate.maxUnavailable", max_unavailable, "cannot be 0")
