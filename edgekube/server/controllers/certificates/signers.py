"""Defines the built-in certificate signers and the rules that their requests must follow.

See "Kubernetes signers" in the Kubernetes documentation. The functions in this module do no I/O.
"""

import re
from collections.abc import Callable, Mapping

from edgekube.api.edge.board_annotations import SIGNER
from edgekube.api.types.certificates_v1 import CertificateSigningRequest, CertificateSigningRequestStatus
from edgekube.lib.clock import format_time
from edgekube.lib.formats.certificate_request import CertificateRequestInfo

API_CLIENT = "kubernetes.io/kube-apiserver-client"
KUBELET_CLIENT = "kubernetes.io/kube-apiserver-client-kubelet"
KUBELET_SERVING = "kubernetes.io/kubelet-serving"
NODES = "system:nodes"
NODE = "system:node:"
NODE_NAME = re.compile(r"[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?")
SERIAL = re.compile(r"[A-Za-z0-9.:-]{0,64}")
JOIN_TOKEN = "edgekube.io/join-token"  # noqa: S105 - not a secret
"""The key in a join request's `spec.extra` that holds the ID of the join token."""
MIN_LIFETIME_SECONDS = 600.0
"""The lower limit for `spec.expirationSeconds`."""
MAX_LIFETIME_SECONDS = 365 * 86400.0
"""The upper limit and the default for `spec.expirationSeconds`."""


def _check_api_client(info: CertificateRequestInfo, usages: frozenset[str]) -> str:
    return _check_no_uid(info) or _check_usages(usages, "client auth", exact=False)


def _check_kubelet_client(info: CertificateRequestInfo, usages: frozenset[str]) -> str:
    if info.dns or info.addresses or info.emails or info.uris:
        return "subject alternative names are not allowed"
    return _check_node_subject(info) or _check_usages(usages, "client auth", exact=True)


def _check_kubelet_serving(info: CertificateRequestInfo, usages: frozenset[str]) -> str:
    if info.emails or info.uris:
        return "email and URI subject alternative names are not allowed"
    if not (info.dns or info.addresses):
        return "DNS or IP subjectAltName is required"
    return _check_node_subject(info) or _check_usages(usages, "server auth", exact=True)


def check_board(info: CertificateRequestInfo, usages: frozenset[str]) -> str:
    """Validate a joining node's certificate request to the `edgekube.io/board` signer.

    Return an error message, or "" if the request is valid.
    """
    if not NODE_NAME.fullmatch(info.name.removeprefix(NODE)):
        return "subject common name must be system:node: followed by lowercase letters, digits, '-' or '.'"
    if not SERIAL.fullmatch(info.serial):
        return "subject serial number must consist of at most 64 letters, digits, '-', '.' or ':'"
    return _check_kubelet_client(info, usages) or (
        "" if info.key else "the certificate request's signature does not match its public key"
    )


def parse_request(text: str) -> CertificateRequestInfo | None:
    """Parse a base64-encoded PEM certificate request. Return None if it is malformed.

    Call this in a worker thread, because it imports a large library.
    """
    from edgekube.lib import pki  # noqa: PLC0415

    return pki.parse_request(text)


def expiry_of(certificate: bytes) -> str:
    """Return the expiration time of a PEM certificate in RFC 3339 format."""
    from edgekube.lib import pki  # noqa: PLC0415 - see `parse_request`

    return format_time(pki.not_after(certificate))


def _check_no_uid(info: CertificateRequestInfo) -> str:
    return "subject must not have a UID" if info.uid else ""


def _check_node_subject(info: CertificateRequestInfo) -> str:
    if problem := _check_no_uid(info):
        return problem
    if info.organizations != (NODES,):
        return f"subject organization is not {NODES}"
    return "" if info.name.startswith(NODE) else f"subject common name does not begin with {NODE}"


def _check_usages(usages: frozenset[str], main: str, *, exact: bool) -> str:
    """Validate a certificate request's key usages. Return the error, or "" if they are valid.

    The usage in `main` is always required. "digital signature" is required if `exact` is true, and optional
    otherwise. "key encipherment" is always optional. No other usage is allowed.
    """
    needed = {main, "digital signature"} if exact else {main}
    if not needed <= usages or usages - {main, "digital signature", "key encipherment"}:
        return f"usages did not match {main}"
    return ""


SIGNER_RULES: Mapping[str, Callable[[CertificateRequestInfo, frozenset[str]], str]] = {
    API_CLIENT: _check_api_client,
    KUBELET_CLIENT: _check_kubelet_client,
    KUBELET_SERVING: _check_kubelet_serving,
}
"""The validation function of each signer. It returns an error message, or "" for a valid request."""


def auto_approval_permissions(
    request: CertificateSigningRequest, info: CertificateRequestInfo
) -> list[tuple[str, str]]:
    """Return the RBAC permissions that allow a certificate request to be approved automatically.

    Returns:
        Pairs of a subresource name, such as "nodeclient", and a description. The requester needs permission
        for only one of these subresources.
    """
    if request.spec.signer_name != KUBELET_CLIENT or _check_kubelet_client(
        info, frozenset(request.spec.usages)
    ):
        return []
    found = [("nodeclient", "kubelet client certificate")]
    if request.spec.username == info.name:
        found.insert(0, ("selfnodeclient", "self kubelet client certificate"))
    return found


def request_state(status: CertificateSigningRequestStatus) -> str:
    """Return the state of a certificate request: Denied, Failed, Issued, Approved or Pending."""
    types = {condition.type for condition in status.conditions}
    for name in ("Denied", "Failed"):
        if name in types:
            return name
    if status.certificate:
        return "Issued"
    return "Approved" if "Approved" in types else "Pending"


def lifetime_seconds(request: CertificateSigningRequest) -> float:
    """Return the lifetime of the certificate to issue, clamped to the allowed range."""
    desired = request.spec.expiration_seconds
    return (
        MAX_LIFETIME_SECONDS
        if desired is None
        else min(max(float(desired), MIN_LIFETIME_SECONDS), MAX_LIFETIME_SECONDS)
    )


EXPIRY_SECONDS = {
    "Pending": 86400.0,
    "Denied": 3600.0,
    "Failed": 3600.0,
    "Issued": 3600.0,
    "Approved": 3600.0,
}
"""The time that a request is kept in each state before deletion (pkg/controller/certificates/cleaner)."""
DENIED_BOARD_SECONDS = 30 * 86400.0
"""The time for which a denied join request is kept.

This is long because a board retries forever and appears as pending again once the denial is deleted.
"""


def expiry_seconds(request: CertificateSigningRequest) -> float:
    """Return the seconds for which a certificate request in its current state is kept.

    After that time, the request is deleted.
    """
    state = request_state(request.status)
    return (
        DENIED_BOARD_SECONDS
        if (state, request.spec.signer_name) == ("Denied", SIGNER)
        else EXPIRY_SECONDS[state]
    )


def state_since(request: CertificateSigningRequest) -> str:
    """Return when a certificate request entered its current state, such as Approved.

    The time is in RFC 3339 format.
    """
    condition_type = (
        "Approved" if request_state(request.status) == "Issued" else request_state(request.status)
    )
    for condition in request.status.conditions:
        if condition.type == condition_type:
            return condition.last_update_time or request.metadata.creation_timestamp
    return request.metadata.creation_timestamp
