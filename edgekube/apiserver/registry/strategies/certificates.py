"""Defines the update strategies of CertificateSigningRequests (pkg/registry/certificates in Kubernetes)."""

from edgekube.api.resource import AnyResource
from edgekube.apiserver.registry.strategy import prepare_status
from edgekube.lib.clock import format_time, utcnow
from edgekube.lib.json_types import JsonObject


def prepare_csr_status(resource: AnyResource, new: JsonObject, old: JsonObject) -> None:
    """Prepare an update of a CertificateSigningRequest's `status` subresource.

    The update cannot change the spec. New conditions get timestamps.

    Args:
        new: The object from the request. It is modified in place.
        old: The stored object before the update.
    """
    prepare_status(resource, new, old)
    _stamp_conditions(new, old)


def prepare_approval(resource: AnyResource, new: JsonObject, old: JsonObject) -> None:
    """Prepare an update of a CertificateSigningRequest's `approval` subresource.

    The update may change the conditions, but not the certificate. New conditions get timestamps.

    Args:
        new: The object from the request. It is modified in place.
        old: The stored object before the update.
    """
    prepare_status(resource, new, old)
    status = new.setdefault("status", {})
    before = old.get("status") or {}
    status.pop("certificate", None)
    if "certificate" in before:
        status["certificate"] = before["certificate"]
    _stamp_conditions(new, old)


def _stamp_conditions(new: JsonObject, old: JsonObject) -> None:
    now = format_time(utcnow())
    before = {
        (c.get("type"), c.get("status")): c.get("lastTransitionTime")
        for c in (old.get("status") or {}).get("conditions") or ()
    }
    for condition in (new.get("status") or {}).get("conditions") or ():
        condition.setdefault("lastUpdateTime", now)
        previous_time = before.get((condition.get("type"), condition.get("status")))
        condition.setdefault("lastTransitionTime", previous_time or now)
