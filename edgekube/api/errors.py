"""Exceptions for Kubernetes API errors.

Each exception corresponds to a `Status` object (API conventions, "Response Status Kind").
"""

from collections.abc import Sequence
from typing import Any, ClassVar, NamedTuple

from edgekube.lib.errors import EdgekubeError


class Cause(NamedTuple):
    """One cause of an API error (StatusCause).

    `reason` is a CauseType such as FieldValueInvalid, and `field` is the path of the affected field.
    """

    reason: str
    message: str
    field: str = ""

    def tree(self) -> dict[str, Any]:
        """Return this cause of an API error as a JSON object, without empty fields."""
        return {
            k: v for k, v in (("reason", self.reason), ("message", self.message), ("field", self.field)) if v
        }


class StatusError(EdgekubeError):
    """The base class of API errors, which have an HTTP status code, a reason and a message."""

    code: ClassVar[int] = 500
    reason: ClassVar[str] = "InternalError"
    continue_: str = ""
    """A continue token that resumes an expired list, without a consistent snapshot."""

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
        problem_reason: str = "",
    ) -> None:
        super().__init__(message, problem_reason=problem_reason)
        self.message = message
        self.group = group
        self.kind = kind
        self.name = name
        self.uid = uid
        self.causes = tuple(causes)
        self.retry_after = retry_after

    def tree(self) -> dict[str, Any]:
        """Return the error as a `Status` object. Its `details.kind` is the plural resource name."""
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
    """An object with this name already exists (409)."""

    code = 409
    reason = "AlreadyExists"


class Conflict(StatusError):
    """The object has changed, or a precondition failed (409)."""

    code = 409
    reason = "Conflict"


class Expired(StatusError):
    """The resource version has been compacted, so the client must list again (410)."""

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
    """The object is invalid, and `causes` lists the affected fields (422)."""

    code = 422
    reason = "Invalid"


class TooManyRequests(StatusError):
    """The client must wait `retry_after` seconds before it retries (429)."""

    code = 429
    reason = "TooManyRequests"


class InternalError(StatusError):
    """The server failed (500)."""

    code = 500
    reason = "InternalError"


class Quarantined(StatusError):
    """The request needs a stored object that exists but cannot be read (500)."""

    code = 500
    reason = "StorageReadError"


class ServiceUnavailable(StatusError):
    """A component the request needs is not available, such as the node's agent (503)."""

    code = 503
    reason = "ServiceUnavailable"


class Timeout(StatusError):
    """The request did not complete in time (504)."""

    code = 504
    reason = "Timeout"


class InsufficientStorage(StatusError):
    """The server's disk is too full for an upload (507). Kubernetes has no such error."""

    code = 507
    reason = "InsufficientStorage"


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
        Quarantined,
        ServiceUnavailable,
        Timeout,
        InsufficientStorage,
    )
}


def from_tree(status: dict[str, Any]) -> StatusError:
    """Convert a `Status` object from a server to the matching exception."""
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


def is_rejection(error: Exception) -> bool:
    """Return whether the API server worked but rejected a request, for example because of a quota."""
    return isinstance(error, StatusError) and error.code < 500


def is_not_admitted(error: Exception) -> bool:
    """Return whether a write was rejected, or failed at an unreachable webhook. Other writes may work."""
    return is_rejection(error) or (
        isinstance(error, StatusError) and error.problem_reason == "WebhookUnavailable"
    )


def is_namespace_terminating(error: Exception) -> bool:
    """Return whether an object cannot be created because its namespace is being deleted or is gone.

    A retry is pointless, because the namespace controller deletes everything that could need the object.
    """
    if isinstance(error, NotFound):
        return error.kind == "namespaces"
    return isinstance(error, Forbidden) and any(
        each.reason == "NamespaceTerminating" for each in error.causes
    )
