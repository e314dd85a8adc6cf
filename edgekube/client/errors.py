"""Errors of a call to the API: no answer, or an answer that is an error. Imports little, for command lines."""

import json

from edgekube.api.errors import (
    BadRequest,
    Conflict,
    Expired,
    Forbidden,
    InternalError,
    Invalid,
    MethodNotAllowed,
    NotAcceptable,
    NotFound,
    RequestEntityTooLarge,
    ServiceUnavailable,
    StatusError,
    Timeout,
    TooManyRequests,
    Unauthorized,
    UnsupportedMediaType,
    from_tree,
)
from edgekube.lib.errors import EdgekubeError


class Unreachable(EdgekubeError):
    """The API server did not answer; whether a write happened is unknown."""


class KubeconfigError(EdgekubeError):
    """The kubeconfig cannot be read, or does not say what is needed."""


BY_CODE: dict[int, type[StatusError]] = {
    cls.code: cls
    for cls in (
        BadRequest,
        Unauthorized,
        Forbidden,
        NotFound,
        MethodNotAllowed,
        NotAcceptable,
        Conflict,
        Expired,
        RequestEntityTooLarge,
        UnsupportedMediaType,
        Invalid,
        TooManyRequests,
        ServiceUnavailable,
        Timeout,
    )
}


def error_of(code: int, body: bytes) -> StatusError:
    """Return the error a failed answer stands for; one without a Status is a proxy's, and goes by its code."""
    try:
        tree = json.loads(body)
    except ValueError:
        tree = None
    if isinstance(tree, dict) and tree.get("kind") == "Status":
        return from_tree(tree)
    text = body[:500].decode(errors="replace").strip()
    return BY_CODE.get(code, InternalError)(f"HTTP {code}: {text}" if text else f"HTTP {code}")
