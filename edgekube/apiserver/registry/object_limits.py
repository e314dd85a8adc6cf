"""Limits the size and nesting depth of stored objects.

Without these limits, a series of small requests could grow an object indefinitely.
"""

from edgekube.api.errors import BadRequest, RequestEntityTooLarge
from edgekube.lib.formats.decoding import is_nested_deeper

OBJECT_BYTES = 3 * 1024 * 1024
"""The maximum size of an object's JSON. It equals the limit for a request body."""
OBJECT_LEVELS = 200
"""The maximum nesting depth of arrays and objects. All code that reads objects supports this depth."""


def check_object(value: bytes, *, stored_bytes: int = 0) -> None:
    """Raise an error if an object is too large or too deeply nested to store.

    An object over the size limit is still accepted if the update does not make it larger.
    """
    if len(value) > max(OBJECT_BYTES, stored_bytes):
        raise RequestEntityTooLarge(
            f"the object is too large: it would have {len(value)} bytes, and the limit is {OBJECT_BYTES}"
        )
    if is_nested_deeper(value, OBJECT_LEVELS):
        raise BadRequest(f"the object is nested too deeply: the limit is {OBJECT_LEVELS} levels")
