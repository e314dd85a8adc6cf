"""Metadata set by the server: generated names and UIDs (API conventions, "Metadata")."""

import secrets
from zlib import crc32

from edgekube.lib.json_types import JsonObject

ALPHABET = "bcdfghjklmnpqrstvwxz2456789"
"""Characters of generated names: no vowels, so no words (apimachinery util/rand)."""
SUFFIX_LENGTH = 5
BASE_LENGTH = 63 - SUFFIX_LENGTH


def generated_name(base: str) -> str:
    """Return `base` with a random suffix, at most 63 characters long."""
    # One call for all letters: each lets go of the interpreter, which another thread may then take.
    return _suffixed(base, secrets.randbits(64))


def derived_name(base: str, source: str) -> str:
    """Return `base` with a suffix that is always the same for `source`."""
    return _suffixed(base, crc32(source.encode()))


def _suffixed(base: str, number: int) -> str:
    letters = []
    for _ in range(SUFFIX_LENGTH):
        number, letter = divmod(number, len(ALPHABET))
        letters.append(ALPHABET[letter])
    return base[:BASE_LENGTH] + "".join(letters)


def fill_new_metadata(obj: JsonObject, namespace: str, *, uid: str, now: str) -> None:
    """Set what every new object gets; drop what only the server may set."""
    meta = obj["metadata"]
    for field in (
        "selfLink",
        "resourceVersion",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
        "generation",
    ):
        meta.pop(field, None)
    if not meta.get("name") and meta.get("generateName"):
        meta["name"] = generated_name(meta["generateName"])
    if namespace:
        meta["namespace"] = namespace
    else:
        meta.pop("namespace", None)
    _drop_repeated_owners(meta)
    meta["uid"] = uid
    meta["creationTimestamp"] = now


IMMUTABLE_METADATA = (
    "uid",
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "generation",
    "generateName",
)
"""What an update may leave out or get wrong: the stored value stays."""


def keep_immutable_metadata(new: JsonObject, old: JsonObject) -> None:
    """Carry over what an update may not change."""
    meta = new["metadata"]
    before = old["metadata"]
    meta.pop("selfLink", None)
    _drop_repeated_owners(meta)
    for field in IMMUTABLE_METADATA:
        if field in before:
            meta[field] = before[field]
        else:
            meta.pop(field, None)
    if "managedFields" not in meta and "managedFields" in before:
        meta["managedFields"] = before["managedFields"]


def _drop_repeated_owners(meta: JsonObject) -> None:
    if len(owners := meta.get("ownerReferences", ())) > 1:
        meta["ownerReferences"] = list({frozenset(owner.items()): owner for owner in owners}.values())
