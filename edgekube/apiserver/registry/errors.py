"""Builds the API errors of the registry, with the same messages as Kubernetes (apimachinery api/errors)."""

from collections.abc import Sequence

from edgekube.api.errors import AlreadyExists, BadRequest, Cause, Conflict, Invalid, NotFound
from edgekube.api.field_errors import RATCHETED
from edgekube.api.resource import AnyResource

MODIFIED = "the object has been modified; please apply your changes to the latest version and try again"
REPLACES_QUARANTINED = "the object is quarantined; remove metadata.resourceVersion to replace it"

MAX_CAUSES = 1000
MAX_WARNINGS = 16


def not_found(resource: AnyResource, name: str) -> NotFound:
    """Return the error for an object that does not exist."""
    return NotFound(
        f'{resource.group_resource} "{name}" not found', group=resource.group, kind=resource.plural, name=name
    )


def already_exists(resource: AnyResource, name: str) -> AlreadyExists:
    """Return the error for creating an object whose name is already in use."""
    return AlreadyExists(
        f'{resource.group_resource} "{name}" already exists',
        group=resource.group,
        kind=resource.plural,
        name=name,
    )


def conflict(resource: AnyResource, name: str, reason: str = MODIFIED) -> Conflict:
    """Return the error for a concurrent modification or a failed precondition.

    Args:
        reason: The explanation at the end of the message.
    """
    return Conflict(
        f'Operation cannot be fulfilled on {resource.group_resource} "{name}": {reason}',
        group=resource.group,
        kind=resource.plural,
        name=name,
    )


def precondition(resource: AnyResource, name: str, expected: str, actual: str) -> Conflict:
    """Return the error for a failed UID precondition.

    Args:
        expected: The UID that the request specified.
        actual: The UID of the stored object.
    """
    reason = f"Precondition failed: UID in precondition: {expected}, UID in object meta: {actual}"
    return conflict(resource, name, reason)


def invalid(kind: str, group: str, name: str, causes: Sequence[Cause]) -> Invalid:
    """Return the error for an object that failed validation.

    Args:
        causes: The field errors. Duplicates are removed, and at most `MAX_CAUSES` are reported.
    """
    unique = tuple(dict.fromkeys(causes[:MAX_CAUSES]))
    texts = [f"{cause.field}: {cause.message}" if cause.field else cause.message for cause in unique]
    summary = texts[0] if len(texts) == 1 else f"[{', '.join(texts)}]"
    subject = f"{kind}.{group}" if group else kind
    return Invalid(
        f'{subject} "{name}" is invalid: {summary}', group=group, kind=kind, name=name, causes=unique
    )


def blocking_causes(missing: Sequence[Cause], causes: Sequence[Cause], *, warnings: list[str]) -> list[Cause]:
    """Return the validation errors that cause a write to be rejected.

    Args:
        missing: The errors for required fields that the object lacks according to its schema.
        causes: The errors from the validation rules of the kind.
        warnings: A list to which tolerated errors are appended. An error is tolerated if the update did not
            change the invalid value (validation ratcheting).
    """
    ratcheted = [f"{cause.field}: {cause.message}" for cause in causes if cause.reason == RATCHETED]
    warnings += ratcheted[:MAX_WARNINGS]
    # The rules of a kind give better messages than its schema. Schema errors are therefore reported only if
    # the rules found nothing.
    return [cause for cause in causes if cause.reason != RATCHETED] or list(missing)


def wrong_namespace() -> BadRequest:
    """Return the error for a body whose namespace differs from the namespace in the URL."""
    return BadRequest("the namespace of the provided object does not match the namespace sent on the request")


def wrong_name(body_name: str, url_name: str) -> BadRequest:
    """Return the error for a body whose name differs from the name in the URL."""
    return BadRequest(f"the name of the object ({body_name}) does not match the name on the URL ({url_name})")
