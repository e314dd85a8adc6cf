"""Conditions of certificate requests: Approved, Denied, Failed."""

from collections.abc import Sequence
from typing import Any

from edgekube.api.types import certificates_v1 as certificates
from edgekube.lib.clock import format_time


def condition_patch(
    request: certificates.CertificateSigningRequest, kind: str, reason: str, message: str, *, now: float
) -> dict[str, Any]:
    """Return the merge patch that adds a condition; it fails when the request was changed meanwhile."""
    time = format_time(now)
    new = {"type": kind, "status": "True", "reason": reason, "message": message, "lastUpdateTime": time}
    return {
        "metadata": {"resourceVersion": request.metadata.resource_version},
        "status": {"conditions": [*_trees(request.status.conditions), new]},
    }


def _trees(conditions: Sequence[certificates.CertificateSigningRequestCondition]) -> list[dict[str, str]]:
    names = {
        "type": "type",
        "status": "status",
        "reason": "reason",
        "message": "message",
        "last_update_time": "lastUpdateTime",
        "last_transition_time": "lastTransitionTime",
    }
    return [
        {name: value for field, name in names.items() if (value := getattr(each, field))}
        for each in conditions
    ]
