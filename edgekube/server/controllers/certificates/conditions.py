"""Builds patches that add an Approved, Denied or Failed condition to a CertificateSigningRequest."""

from typing import Any

from msgspec import to_builtins

from edgekube.api.types import certificates_v1 as certificates
from edgekube.lib.clock import format_time


def condition_patch(
    request: certificates.CertificateSigningRequest, kind: str, reason: str, message: str, *, now: float
) -> dict[str, Any]:
    """Return a merge patch that adds a condition to a CertificateSigningRequest.

    Args:
        request: The request to patch. The patch fails if the request has changed since this version.
        kind: The condition type: "Approved", "Denied" or "Failed".
        reason: The machine-readable reason.
        message: The explanation for people.
        now: The current time in Unix seconds.
    """
    time = format_time(now)
    new = {"type": kind, "status": "True", "reason": reason, "message": message, "lastUpdateTime": time}
    return {
        "metadata": {"resourceVersion": request.metadata.resource_version},
        "status": {"conditions": [*to_builtins(request.status.conditions), new]},
    }
