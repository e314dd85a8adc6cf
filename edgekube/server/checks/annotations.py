"""Finds edgekube's annotations that have no effect, because they are misspelled or in the wrong place."""

from collections.abc import Mapping
from difflib import get_close_matches
from functools import lru_cache

from edgekube.api.edge.volume_settings import annotation_mistakes
from edgekube.api.types import meta_v1

DOMAIN = "edgekube.io"
SETTINGS: Mapping[str, tuple[str, ...]] = {
    "address-pool": ("Service",),
    "address-sharing-key": ("Service",),
    "allow-conversion": ("PersistentVolumeClaim",),
    "allow-external-names": ("IngressClass",),
    "balance": ("Service",),
    "connection": ("Node",),
    "console-devices": ("Namespace",),
    "copies": ("PersistentVolumeClaim",),
    "copy-interval": ("PersistentVolumeClaim",),
    "data-budget": ("Node",),
    "flash-budget": ("Node",),
    "for-node": ("ConfigMap", "Secret"),
    "for-site": ("ConfigMap", "Secret"),
    "inline-volumes": ("Namespace",),
    "max-copy-age": ("PersistentVolumeClaim",),
    "max-pushed-bytes": ("Namespace",),
    "max-stored-bytes": ("Namespace",),
    "metered-hours": ("Node",),
    "overrides": ("ConfigMap", "Secret"),
    "rollout-policy": ("DaemonSet", "Deployment", "StatefulSet"),
    "rotation": ("Secret",),
    "share-hosts-with": ("Ingress",),
    "when-offline": ("Pod",),
}
"""The annotations that owners set, without the domain, and the kinds on which each has an effect."""
ONLY_VALUES = {"balance": "random", "rotation": "immediate"}
COPYING_KINDS = frozenset({"ControllerRevision", "EndpointSlice", "Endpoints", "ReplicaSet"})
"""The kinds that get a copy of another object's labels or annotations."""


def find_mistake(kind: str, meta: meta_v1.ObjectMeta) -> str:
    """Describe the first of an object's annotations and labels that is ignored. Return "" if none is."""
    for key in () if kind in COPYING_KINDS else (*meta.annotations, *meta.labels):
        if not (name := _intended_setting(key)):
            continue
        if key != f"{DOMAIN}/{name}":
            return f"{key} is not known. Did you mean the annotation {DOMAIN}/{name}?"
        if kind not in SETTINGS[name]:
            places = " or ".join(SETTINGS[name]).replace("Pod", "Pod or pod template")
            return f"{key} has no effect on a {kind}. It belongs in the annotations of a {places}."
        if key not in meta.annotations:
            return f"{key} is set as a label, but it must be an annotation."
        if name in ONLY_VALUES and meta.annotations[key] != ONLY_VALUES[name]:
            return f'The only value of {key} is "{ONLY_VALUES[name]}".'
    return next(annotation_mistakes(meta.annotations), "") if kind == "PersistentVolumeClaim" else ""


@lru_cache(maxsize=512)
def _intended_setting(key: str) -> str:
    """Return the entry of SETTINGS that a key resembles, or "". This runs for each change of any object."""
    domain, _, name = key.lower().rpartition("/")
    if not get_close_matches(domain, [DOMAIN], cutoff=0.75):
        return ""
    # The short forms `node`, `site` and `devices` have meanings of their own.
    shortened = (
        each for each in SETTINGS if name in each.split("-") and not each.startswith(("for-", "console-"))
    )
    return next(iter(get_close_matches(name, SETTINGS, cutoff=0.75) or shortened), "")
