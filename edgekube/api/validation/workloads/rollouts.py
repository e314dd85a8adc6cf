"""Validates RolloutPolicies and StagedRollouts."""

import re

import msgspec

from edgekube.api import names
from edgekube.api.edge.budgets import parse_hours
from edgekube.api.edge.pod_rollouts import DAYS
from edgekube.api.field_errors import POSITIVE, FieldErrors, repeated
from edgekube.api.kinds.edgekube_rollouts_v1 import LAST_WAVE, RolloutPolicySpec, StagedRolloutStatus
from edgekube.api.validation.common.label_selector import label_selector
from edgekube.api.validation.workloads.deployment import share_of_pods
from edgekube.lib.json_types import JsonObject

MAX_WAVES = 32
MAX_SECONDS = 30 * 86400
_MINIMUM_SECONDS = {"soakSeconds": 0, "readyTimeoutSeconds": 1, "minReadySeconds": 0}


def rollout_policy(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a RolloutPolicy."""
    spec = tree.get("spec", {})
    _waves(spec.get("waves", ()), errors)
    for name, least in _MINIMUM_SECONDS.items():
        errors.at_least(spec, name, "spec", least=least)
        if spec.get(name, 0) > MAX_SECONDS:
            errors.invalid(f"spec.{name}", spec[name], f"must be at most {MAX_SECONDS}, which is 30 days")
    share_of_pods(spec.get("maxFailures", 0), "spec.maxFailures", errors)
    if "maintenanceWindow" in spec:
        _window(spec["maintenanceWindow"], "spec.maintenanceWindow", errors)
    if not errors.causes:
        _decodable(spec, RolloutPolicySpec, path="spec", errors=errors)


def staged_rollout(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate the requests in a StagedRollout."""
    spec = tree.get("spec", {})
    errors.at_least(spec, "attempt", "spec")
    errors.well_formed(spec, "spec", abortedRevision=names.subdomain, promotedRevision=names.subdomain)
    for node, revision in spec.get("pins", {}).items():
        errors.each("spec.pins", node, names.subdomain(node))
        errors.each(f"spec.pins[{node}]", revision, names.subdomain(revision))


def status(tree: JsonObject, _old: JsonObject, errors: FieldErrors) -> None:
    """Check that the controllers can read the status of a StagedRollout."""
    _decodable(tree.get("status", {}), StagedRolloutStatus, path="status", errors=errors)


def _waves(waves: list[JsonObject], errors: FieldErrors) -> None:
    if len(waves) > MAX_WAVES:
        errors.too_many("spec.waves", len(waves), MAX_WAVES)
        return
    duplicates = repeated(wave.get("name") for wave in waves)
    for index, wave in enumerate(waves):
        path = f"spec.waves[{index}]"
        errors.present_and_well_formed(wave, path, name=names.label)
        if wave.get("name") == LAST_WAVE:
            errors.invalid(f"{path}.name", LAST_WAVE, "is reserved for the last wave. Choose another name")
        elif index in duplicates:
            errors.duplicate(f"{path}.name", wave.get("name"))
        label_selector(wave.get("nodeSelector", {}), f"{path}.nodeSelector", errors)
        size = wave.get("nodes", 1)
        share_of_pods(size, f"{path}.nodes", errors)
        if re.fullmatch("0+%?", str(size)):
            errors.invalid(f"{path}.nodes", size, POSITIVE)


def _window(window: JsonObject, path: str, errors: FieldErrors) -> None:
    if errors.check_present(window, "hours", path):
        try:
            parse_hours(window["hours"])
        except ValueError as error:
            errors.invalid(f"{path}.hours", window["hours"], str(error))
    for index, day in enumerate(window.get("days", ())):
        if day not in DAYS:
            errors.unsupported(f"{path}.days[{index}]", day, DAYS)
    errors.unique(f"{path}.days", window.get("days", ()))


def _decodable(tree: JsonObject, struct: type[msgspec.Struct], *, path: str, errors: FieldErrors) -> None:
    try:
        msgspec.convert(tree, struct)
    except msgspec.ValidationError as error:
        errors.forbidden(path, str(error))
