"""Encodes the contents of revisions in annotations. The functions in this module do no I/O."""

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from edgekube.api.kinds.edgekube_rollouts_v1 import StagedRollout
from edgekube.api.types import core_v1, meta_v1
from edgekube.lib.text_cache import cache_short_texts

STAMP_ANNOTATION = "edgekube.io/contents"
"""The annotation of a pod template that holds its `Contents` as JSON."""
RECORD_ANNOTATION = "edgekube.io/observed-contents"
"""The annotation of a StagedRollout that holds a `Record` as JSON."""

Contents = Mapping[str, str]
"""The ID of the copy for each *entry*, or "" if the revision runs without that object.

An entry is a source, such as `Secret/login`, or an override, such as `Secret/login/site/shop-1`.
"""


class Record(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The facts about a workload's contents that `kubectl rollout undo` must not restore."""

    seen: dict[str, str] | None = None
    """The contents of the originals when they were last acted on, or None before the first stamp."""
    supplements: dict[str, dict[str, str]] = msgspec.field(default_factory=dict)
    """The entries that were added to each revision later, for example because it predates the policy."""
    restored_pushes: dict[str, str] = msgspec.field(default_factory=dict)
    """The earlier digests that an undo has restored. New revisions keep each one until the next push."""


def is_config(entry: str) -> bool:
    """Return whether an entry stands for a ConfigMap or a Secret."""
    return entry.startswith(("ConfigMap/", "Secret/"))


@cache_short_texts(64, max_length=8192)
def source_of(entry: str) -> str:
    """Return the source that an entry overrides, or the entry itself if it is not an override."""
    return "/".join(entry.split("/")[:2]) if is_config(entry) else entry


def scope_of(entry: str) -> str:
    """Return the scope of an override, such as `/site/shop-1`, or "" if the entry applies to all nodes."""
    return entry.removeprefix(source_of(entry))


def contents_of(template: core_v1.PodTemplateSpec) -> Contents:
    """Return the stamp of a pod template. It is empty if the annotation is absent or malformed."""
    return _decode_stamp(
        template.metadata.annotations.get(STAMP_ANNOTATION, "{}") if template.metadata else "{}"
    )


def stamped(template: core_v1.PodTemplateSpec, contents: Contents) -> core_v1.PodTemplateSpec:
    """Return a pod template with another stamp, or without one if `contents` is empty."""
    meta = template.metadata or meta_v1.ObjectMeta()
    annotations = {name: text for name, text in meta.annotations.items() if name != STAMP_ANNOTATION}
    if contents:
        annotations[STAMP_ANNOTATION] = encode(contents)
    return replace(template, metadata=replace(meta, annotations=annotations))


def record_of(rollout: StagedRollout) -> Record:
    """Return the record of a rollout. It is empty if the annotation is absent or malformed."""
    try:
        return msgspec.json.decode(rollout.metadata.annotations.get(RECORD_ANNOTATION, "{}"), type=Record)
    except (msgspec.DecodeError, RecursionError):
        return Record()


def encode(value: Contents | Record) -> str:
    """Return the text of the annotation that holds a value."""
    return msgspec.json.encode(value, order="deterministic").decode()


@cache_short_texts(32, max_length=8192)
def _decode_stamp(text: str) -> Contents:
    try:
        return msgspec.json.decode(text, type=dict[str, str])
    except (msgspec.DecodeError, RecursionError):
        return {}
