"""Derives the protection that the owner has requested for a volume."""

from msgspec.structs import replace

from edgekube.api.edge.local_volumes import LocalVolumeSpec
from edgekube.api.edge.volume_settings import (
    ALLOW_CONVERSION,
    ANNOTATIONS,
    DEFAULTS,
    annotation_mistakes,
    parameter_mistakes,
    parse_setting,
)
from edgekube.server.controllers.volumes.local_volumes.state import VolumeState


def with_settings(state: VolumeState, spec: LocalVolumeSpec) -> LocalVolumeSpec:
    """Return a spec with the current settings for copies and backups."""
    copies = _setting(state, "copies", previous=spec.copies)
    interval = _setting(state, "copyInterval", previous=spec.copy_interval_seconds)
    return replace(
        spec,
        copies=copies,
        copy_interval_seconds=interval or DEFAULTS["copyInterval"],
        max_copy_age_seconds=_setting(state, "maxCopyAge", previous=spec.max_copy_age_seconds),
        is_protected=copies > 1 or (state.has_backups and not spec.is_ephemeral),
        allows_conversion=bool(
            state.claim and state.claim.metadata.annotations.get(ALLOW_CONVERSION) == "true"
        ),
    )


def _setting(state: VolumeState, parameter: str, *, previous: int) -> int:
    """Return the claim's own value, or else the strictest one of its class and of its pods' other claims.

    A missing object or a mistake must not reduce the protection, so the previous value then counts too.
    """
    key = ANNOTATIONS[parameter]
    own = state.claim.metadata.annotations if state.claim else {}
    annotations = [own, *(each.metadata.annotations for each in state.sibling_claims)]
    parameters = state.storage_class.parameters if state.storage_class else {}
    texts = (parameters.get(parameter), *(each.get(key) for each in annotations))
    try:
        if key in own:
            return parse_setting(parameter, own[key])
        values = [parse_setting(parameter, text) for text in texts if text is not None]
    except ValueError:
        return previous
    strictest = max if parameter == "copies" else min
    value = strictest(values, default=DEFAULTS[parameter])
    # The search for misspellings is expensive, and matters only if the value would change.
    if previous not in {0, value} and (
        state.storage_class is None
        or state.claim is None
        # Only a pod on a node shows which the other claims are, and keeps them from being deleted.
        or not any(pod.spec.node_name and not pod.metadata.deletion_timestamp for pod in state.pods)
        or any(parameter_mistakes(parameters))
        or any(any(annotation_mistakes(each)) for each in annotations)
    ):
        return strictest([*values, previous])
    return value
