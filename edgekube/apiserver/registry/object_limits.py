"""How large and how deeply nested a stored object may be: small requests could otherwise make it grow without end."""

from edgekube.api.errors import BadRequest, RequestEntityTooLarge
from edgekube.lib.formats.decoding import is_nested_deeper

OBJECT_BYTES = 3 * 1024 * 1024
"""Bytes of JSON, as many as a request's body may have."""
OBJECT_LEVELS = 200
"""Arrays and objects within each other. Everything that reads objects manages that many."""


def check_object(value: bytes, *, stored_bytes: int = 0) -> None:
    """Raise the error for an object that may not be stored; one that shrinks may, whatever its size."""
    if len(value) > max(OBJECT_BYTES, stored_bytes):
        raise RequestEntityTooLarge(f"the object would have {len(value)} bytes, the limit is {OBJECT_BYTES}")
    if is_nested_deeper(value, OBJECT_LEVELS):
        raise BadRequest(f"the object is nested too deeply: the limit is {OBJECT_LEVELS} levels")
