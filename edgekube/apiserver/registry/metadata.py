"""Sets the metadata that the server controls, such as generated names and UIDs.

See "Metadata" in the Kubernetes API conventions.
"""

import secrets
from zlib import crc32

from edgekube.api.patch.tree import restore_field, set_or_remove
from edgekube.lib.distinct import distinct
from edgekube.lib.json_types import JsonObject

ALPHABET = "bcdfghjklmnpqrstvwxz2456789"
"""The characters of generated names. Without vowels they cannot form words (apimachinery util/rand)."""
SUFFIX_LENGTH = 5
BASE_LENGTH = 63 - SUFFIX_LENGTH


def generated_name(base: str) -> str:
    """Return `base` with a random suffix, at most 63 characters long."""
    return _suffixed(base, secrets.randbits(64))


def derived_name(base: str, source: str) -> str:
    """Return `base` with a deterministic suffix that is derived from `source`."""
    return _suffixed(base, crc32(source.encode()))


def _suffixed(base: str, number: int) -> str:
    letters = []
    for _ in range(SUFFIX_LENGTH):
        number, letter = divmod(number, len(ALPHABET))
        letters.append(ALPHABET[letter])
    return base[:BASE_LENGTH] + "".join(letters)


def fill_new_metadata(obj: JsonObject, namespace: str, *, uid: str, now: str) -> None:
    """Set the metadata of a new object, and remove the fields that clients may not set.

    Args:
        namespace: The namespace of the request, or "" for a cluster-scoped object.
        now: The creationTimestamp.
    """
    meta = obj["metadata"]
    for field in (
        "selfLink",
        "resourceVersion",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
    ):
        meta.pop(field, None)
    if not meta.get("name") and meta.get("generateName"):
        meta["name"] = generated_name(meta["generateName"])
    set_or_remove(meta, "namespace", namespace)
    _drop_repeated_owners(meta)
    meta["uid"] = uid
    meta["creationTimestamp"] = now


IMMUTABLE_METADATA = ("uid", "creationTimestamp", "generation")
"""The metadata fields that keep their stored value even if an update omits or changes them."""


def keep_immutable_metadata(new: JsonObject, old: JsonObject) -> None:
    """Copy the metadata that an update may not change from the stored object."""
    meta = new["metadata"]
    before = old["metadata"]
    meta.pop("selfLink", None)
    _drop_repeated_owners(meta)
    for field in IMMUTABLE_METADATA:
        restore_field(meta, before, field)
    if "deletionTimestamp" in before:
        meta["deletionTimestamp"] = before["deletionTimestamp"]
    # Validation rejects an update that starts a deletion or changes its grace period.
    for field in ("deletionGracePeriodSeconds", "managedFields"):
        if field in before:
            meta.setdefault(field, before[field])


def _drop_repeated_owners(meta: JsonObject) -> None:
    if len(owners := meta.get("ownerReferences", ())) > 1:
        meta["ownerReferences"] = distinct(owners)
