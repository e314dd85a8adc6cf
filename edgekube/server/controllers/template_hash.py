"""Computes the pod-template-hash of a pod template.

The hash is FNV-1a, encoded in the same way as Kubernetes' rand.SafeEncodeString.
"""

import msgspec

from edgekube.api.types import core_v1, meta_v1

HASH_LABEL = "pod-template-hash"
_ALPHABET = "bcdfghjklmnpqrstvwxz2456789"
"""The characters of an encoded hash. There are no vowels, so that a hash never spells a word."""
_OFFSET = 0x811C9DC5
_PRIME = 0x01000193
_MASK = 0xFFFFFFFF


def fnv1a(data: bytes) -> int:
    """Return the 32-bit FNV-1a hash."""
    value = _OFFSET
    for byte in data:
        value = (value ^ byte) * _PRIME & _MASK
    return value


def template_hash(template: core_v1.PodTemplateSpec, collisions: int) -> str:
    """Return the hash of a pod template, salted with the workload's `status.collisionCount`."""
    return safe_hash(msgspec.json.encode(template, order="deterministic"), collisions)


def safe_hash(data: bytes, collisions: int) -> str:
    """Return a hash of `data` that can be used in object names, salted with a collision count."""
    if collisions:
        data += collisions.to_bytes(8, "little")
    return "".join(_ALPHABET[ord(digit) % len(_ALPHABET)] for digit in str(fnv1a(data)))


def with_hash_label(template: core_v1.PodTemplateSpec, value: str) -> core_v1.PodTemplateSpec:
    """Return a copy of a pod template with the pod-template-hash label set to `value`."""
    meta = template.metadata or meta_v1.ObjectMeta()
    labeled = msgspec.structs.replace(meta, labels={**meta.labels, HASH_LABEL: value})
    return msgspec.structs.replace(template, metadata=labeled)


def is_same_template(left: core_v1.PodTemplateSpec, right: core_v1.PodTemplateSpec) -> bool:
    """Return whether two pod templates are equal, ignoring the pod-template-hash label."""
    return left.spec == right.spec and _comparable_metadata(left) == _comparable_metadata(right)


def _comparable_metadata(template: core_v1.PodTemplateSpec) -> meta_v1.ObjectMeta:
    meta = template.metadata or meta_v1.ObjectMeta()
    labels = {name: value for name, value in meta.labels.items() if name != HASH_LABEL}
    return msgspec.structs.replace(meta, labels=labels, creation_timestamp="")
