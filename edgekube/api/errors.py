"""Kubernetes API errors, each a `Status` (API conventions, "Response Status Kind")."""

from collections.abc import Sequence
from typing import Any, ClassVar, NamedTuple

from edgekube.lib.errors import EdgekubeError


class Cause(NamedTuple):
    """A StatusCause: `reason` is a CauseType such as FieldValueInvalid, `field` a path."""

    reason: str
    message: str
    field: str = ""

    def tree(self) -> dict[str, Any]:
        """Return the JSON form."""
        return {
            k: v for k, v in (("reason", self.reason), ("message", self.message), ("field", self.field)) if v
        }


class StatusError(EdgekubeError):
    """An API error: HTTP code, reason and message."""

    code: ClassVar[int] = 500
    reason: ClassVar[str] = "InternalError"
    continue_: str = ""
    """Where a list that expired can be taken up again, inconsistently."""

    def __init__(
        self,
        message: str,
        *,
        group: str = "",
        kind: str = "",
        name: str = "",
        uid: str = "",
        causes: Sequence[Cause] = (),
        retry_after: int = 0,
    ) -> None:
        super().__init__(message)
        self.message = message
        self.group = group
        self.kind = kind
        self.name = name
        self.uid = uid
        self.causes = tuple(causes)
        self.retry_after = retry_after

    def tree(self) -> dict[str, Any]:
        """Return the `v1 Status` object as a JSON tree; `details.kind` is the plural resource."""
        details: dict[str, Any] = {
            key: value
            for key, value in (
                ("name", self.name),
                ("group", self.group),
                ("kind", self.kind),
                ("uid", self.uid),
                ("causes", [cause.tree() for cause in self.causes]),
                ("retryAfterSeconds", self.retry_after),
            )
            if value
        }
        status: dict[str, Any] = {
            "kind": "Status",
            "apiVersion": "v1",
            "metadata": {"continue": self.continue_} if self.continue_ else {},
            "status": "Failure",
            "message": self.message,
            "reason": self.reason,
        }
        if details:
            status["details"] = details
        return {**status, "code": self.code}


class BadRequest(StatusError):
    """The request is malformed (400)."""

    code = 400
    reason = "BadRequest"


class Unauthorized(StatusError):
    """The credentials are missing or invalid (401)."""

    code = 401
    reason = "Unauthorized"


class Forbidden(StatusError):
    """The user lacks the permission, or admission rejects the request (403)."""

    code = 403
    reason = "Forbidden"


class NotFound(StatusError):
    """The object or resource does not exist (404)."""

    code = 404
    reason = "NotFound"


class MethodNotAllowed(StatusError):
    """The resource does not support the verb (405)."""

    code = 405
    reason = "MethodNotAllowed"


class NotAcceptable(StatusError):
    """None of the accepted media types is available (406)."""

    code = 406
    reason = "NotAcceptable"


class AlreadyExists(StatusError):
    """An object of this name exists (409)."""

    code = 409
    reason = "AlreadyExists"


class Conflict(StatusError):
    """The object has changed, or a precondition failed (409)."""

    code = 409
    reason = "Conflict"


class Expired(StatusError):
    """The resource version is compacted; list again (410)."""

    code = 410
    reason = "Expired"


class RequestEntityTooLarge(StatusError):
    """The request's body exceeds the limit (413)."""

    code = 413
    reason = "RequestEntityTooLarge"


class UnsupportedMediaType(StatusError):
    """The body's content type is not supported (415)."""

    code = 415
    reason = "UnsupportedMediaType"


class Invalid(StatusError):
    """The object fails validation; `causes` name the fields (422)."""

    code = 422
    reason = "Invalid"


class TooManyRequests(StatusError):
    """Retry after `retry_after` seconds (429)."""

    code = 429
    reason = "TooManyRequests"


class InternalError(StatusError):
    """The server failed (500)."""

    code = 500
    reason = "InternalError"


class ServiceUnavailable(StatusError):
    """A component the request needs is not available, such as the node's agent (503)."""

    code = 503
    reason = "ServiceUnavailable"


class Timeout(StatusError):
    """The request did not complete in time (504)."""

    code = 504
    reason = "Timeout"


BY_REASON: dict[str, type[StatusError]] = {
    cls.reason: cls
    for cls in (
        BadRequest,
        Unauthorized,
        Forbidden,
        NotFound,
        MethodNotAllowed,
        NotAcceptable,
        AlreadyExists,
        Conflict,
        Expired,
        RequestEntityTooLarge,
        UnsupportedMediaType,
        Invalid,
        TooManyRequests,
        InternalError,
        ServiceUnavailable,
        Timeout,
    )
}


def from_tree(status: dict[str, Any]) -> StatusError:
    """Return the error a server's `Status` object stands for."""
    details = status.get("details") or {}
    cls = BY_REASON.get(status.get("reason", ""), InternalError)
    return cls(
        status.get("message", ""),
        group=details.get("group", ""),
        kind=details.get("kind", ""),
        name=details.get("name", ""),
        uid=details.get("uid", ""),
        causes=[
            Cause(c.get("reason", ""), c.get("message", ""), c.get("field", ""))
            for c in details.get("causes", ())
        ],
        retry_after=details.get("retryAfterSeconds", 0),
    )
