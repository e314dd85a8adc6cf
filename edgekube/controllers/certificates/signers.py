"""Built-in signers and their rules for requests (Kubernetes docs, "Kubernetes signers"). Pure."""

import re
from collections.abc import Callable, Mapping
from typing import Protocol

from edgekube.api.edge.boards import SIGNER
from edgekube.api.types.certificates_v1 import CertificateSigningRequest, CertificateSigningRequestStatus

API_CLIENT = "kubernetes.io/kube-apiserver-client"
KUBELET_CLIENT = "kubernetes.io/kube-apiserver-client-kubelet"
KUBELET_SERVING = "kubernetes.io/kubelet-serving"
NODES = "system:nodes"
NODE = "system:node:"
NODE_NAME = re.compile(r"[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?")
SERIAL = re.compile(r"[A-Za-z0-9.:-]{0,64}")
JOIN_TOKEN = "edgekube.io/join-token"  # noqa: S105 - a key
"""Extra field of the user who requests a board's certificates: the ID of the join token."""
MIN_LIFETIME_SECONDS = 600.0
MAX_LIFETIME_SECONDS = 365 * 86400.0
"""Limits of spec.expirationSeconds."""


class CertificateRequestInfo(Protocol):
    """Subject and alternative names in a PKCS#10 request."""

    @property
    def name(self) -> str:
        """The common name."""
        ...

    @property
    def organizations(self) -> tuple[str, ...]:
        """The groups."""
        ...

    @property
    def uid(self) -> str:
        """UID of the user; requests must not have one."""
        ...

    @property
    def serial(self) -> str:
        """Serial number of the device."""
        ...

    @property
    def key(self) -> str:
        """SHA-256 of the public key, hex; "" if the request is not signed with it."""
        ...

    @property
    def dns(self) -> tuple[str, ...]:
        """DNS names."""
        ...

    @property
    def addresses(self) -> tuple[str, ...]:
        """IP addresses."""
        ...

    @property
    def emails(self) -> tuple[str, ...]:
        """Mail addresses."""
        ...

    @property
    def uris(self) -> tuple[str, ...]:
        """URIs."""
        ...


def _api_client(info: CertificateRequestInfo, usages: frozenset[str]) -> str:
    return _no_uid(info) or _usages(usages, "client auth", exact=False)


def _kubelet_client(info: CertificateRequestInfo, usages: frozenset[str]) -> str:
    if info.dns or info.addresses or info.emails or info.uris:
        return "subject alternative names are not allowed"
    return _node(info) or _usages(usages, "client auth", exact=True)


def _kubelet_serving(info: CertificateRequestInfo, usages: frozenset[str]) -> str:
    if info.emails or info.uris:
        return "email and URI subject alternative names are not allowed"
    if not (info.dns or info.addresses):
        return "DNS or IP subjectAltName is required"
    return _node(info) or _usages(usages, "server auth", exact=True)


def check_board(info: CertificateRequestInfo, usages: frozenset[str]) -> str:
    """Return why a request to the signer of boards is invalid, "" if it is valid."""
    if not NODE_NAME.fullmatch(info.name.removeprefix(NODE)):
        return "subject common name is not system:node: and a name of lower case letters, digits, '-' or '.'"
    if not SERIAL.fullmatch(info.serial):
        return "subject serial number is not at most 64 letters, digits, '-', '.' or ':'"
    return _kubelet_client(info, usages) or ("" if info.key else "the request is not signed with its key")


def parse_request(text: str) -> CertificateRequestInfo | None:
    """Parse a base64 PEM request; call it in a thread, since it imports a large library."""
    from edgekube.lib import pki  # noqa: PLC0415

    return pki.parse_request(text)


def _no_uid(info: CertificateRequestInfo) -> str:
    return "subject must not have a UID" if info.uid else ""


def _node(info: CertificateRequestInfo) -> str:
    if wrong := _no_uid(info):
        return wrong
    if info.organizations != (NODES,):
        return f"subject organization is not {NODES}"
    return "" if info.name.startswith(NODE) else f"subject common name does not begin with {NODE}"


def _usages(usages: frozenset[str], main: str, *, exact: bool) -> str:
    """Check key usages: `main` is required, and digital signature if `exact`; key encipherment is optional."""
    needed = {main, "digital signature"} if exact else {main}
    if not needed <= usages or usages - {main, "digital signature", "key encipherment"}:
        return f"usages did not match {main}"
    return ""


SIGNER_RULES: Mapping[str, Callable[[CertificateRequestInfo, frozenset[str]], str]] = {
    API_CLIENT: _api_client,
    KUBELET_CLIENT: _kubelet_client,
    KUBELET_SERVING: _kubelet_serving,
}
"""By signer: returns why a request is invalid, "" if it is valid."""


def auto_approval_permissions(
    request: CertificateSigningRequest, info: CertificateRequestInfo
) -> list[tuple[str, str]]:
    """Return the permissions, each with a description, any of which lets a request be approved automatically."""
    if request.spec.signer_name != KUBELET_CLIENT or _kubelet_client(info, frozenset(request.spec.usages)):
        return []
    found = [("nodeclient", "kubelet client certificate")]
    if request.spec.username == info.name:
        found.insert(0, ("selfnodeclient", "self kubelet client certificate"))
    return found


def request_state(status: CertificateSigningRequestStatus) -> str:
    """Return the state of a request: Denied, Failed, Issued, Approved or Pending."""
    types = {condition.type for condition in status.conditions}
    for name in ("Denied", "Failed"):
        if name in types:
            return name
    if status.certificate:
        return "Issued"
    return "Approved" if "Approved" in types else "Pending"


def lifetime_seconds(request: CertificateSigningRequest) -> float:
    """Return the lifetime of the certificate."""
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
"""Time after which a request is deleted, by state (pkg/controller/certificates/cleaner)."""
DENIED_BOARD_SECONDS = 30 * 86400.0
"""A board asks for ever, and is listed again as soon as its denial is gone."""


def expiry_seconds(request: CertificateSigningRequest) -> float:
    """Return how long a request is kept in its state."""
    state = request_state(request.status)
    return (
        DENIED_BOARD_SECONDS
        if (state, request.spec.signer_name) == ("Denied", SIGNER)
        else EXPIRY_SECONDS[state]
    )


def state_since(request: CertificateSigningRequest) -> str:
    """Return when the request entered its state (RFC 3339)."""
    wanted = "Approved" if request_state(request.status) == "Issued" else request_state(request.status)
    for condition in request.status.conditions:
        if condition.type == wanted:
            return condition.last_update_time or request.metadata.creation_timestamp
    return request.metadata.creation_timestamp
