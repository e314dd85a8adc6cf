"""Exceptions for API requests that get an error response or no response.

This module has few imports, so that the CLI starts quickly.
"""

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
    """The API server did not respond. A write may or may not have been applied."""


class KubeconfigError(EdgekubeError):
    """The kubeconfig cannot be read, or a required entry is missing."""


OUTAGE_ERRORS = (Unreachable, ServiceUnavailable, Timeout)
"""The errors of a server that restarts or has lost its connection. A long wait continues despite them."""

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
    """Convert an error response to a StatusError.

    A body that is not a Status object comes from a proxy. In that case, the HTTP status code selects the
    error.
    """
    try:
        tree = json.loads(body)
    except ValueError:
        tree = None
    if isinstance(tree, dict) and tree.get("kind") == "Status":
        return from_tree(tree)
    text = body[:500].decode(errors="replace").strip()
    return BY_CODE.get(code, InternalError)(f"HTTP {code}: {text}" if text else f"HTTP {code}")
