"""Admission of certificates: who may approve, sign and attest (Kubernetes docs, "Certificates and CSRs")."""

from collections.abc import Callable, Mapping

from edgekube.api.errors import Forbidden
from edgekube.apiserver.base.admission import Attributes
from edgekube.apiserver.base.authorization import AccessRequest, AuthorizerChain
from edgekube.apiserver.base.user import MASTERS, User
from edgekube.lib.json_types import JsonObject

GROUP = "certificates.k8s.io"
REQUESTS = frozenset({f"certificatesigningrequests.{GROUP}"})
CLIENT_SIGNER = "kubernetes.io/kube-apiserver-client"
IDENTITY = {"username": "username", "uid": "uid", "groups": "groups", "extra": "extra"}
"""Fields of spec by the fields of UserInfo that the server itself writes into them."""
STATEMENTS: Mapping[str, tuple[str, Callable[[JsonObject], object]]] = {
    # Labels decide which pods trust a bundle.
    f"clustertrustbundles.{GROUP}": (
        "attest",
        lambda tree: (tree.get("spec"), tree.get("metadata", {}).get("labels")),
    ),
    f"podcertificaterequests.{GROUP}": ("sign", lambda tree: tree.get("status", {})),
}
"""By resource: the verb on the signer, and what of an object is the signer's word."""


class CertificateRequests:
    """
    The plug-ins CertificateApproval, CertificateSigning and CertificateSubjectRestriction in one.

    It also writes into a new request who made it: signers rely on that, so no client may say it.
    """

    verbs = frozenset({"create", "update"})
    resources = REQUESTS

    def __init__(self, authorization: AuthorizerChain) -> None:
        self._authorization = authorization

    async def admit(self, attributes: Attributes) -> None:
        """Check the writer's permissions on the signer; raises Forbidden."""
        if attributes.verb == "create":
            _identify(attributes.obj.setdefault("spec", {}), attributes.user)
            _check_subject(attributes)
            return
        old = attributes.old or {}
        signer = attributes.obj["spec"].get("signerName", "")
        part = attributes.target.subresource
        if part == "approval" and not _may(self._authorization, attributes, verb="approve"):
            raise attributes.forbid(f'user not permitted to approve requests with signerName "{signer}"')
        if (
            part == "status"
            and _signs(attributes.obj, old)
            and not _may(self._authorization, attributes, verb="sign")
        ):
            raise attributes.forbid(f'user not permitted to sign requests with signerName "{signer}"')


class SignerStatements:
    """Only who has the right on a signer writes its ClusterTrustBundles, or answers PodCertificateRequests to it."""

    verbs = frozenset({"create", "update"})
    resources = frozenset(STATEMENTS)
    everywhere = True

    def __init__(self, authorization: AuthorizerChain) -> None:
        self._authorization = authorization

    async def validate(self, attributes: Attributes) -> None:
        """Raise Forbidden."""
        verb, said = STATEMENTS[attributes.target.row.group_resource]
        signer = attributes.obj["spec"].get("signerName")
        if attributes.deleted or not signer or said(attributes.obj) == said(attributes.old or {}):
            return
        if not _may(self._authorization, attributes, verb=verb):
            raise attributes.forbid(f'user not permitted to {verb} for signerName "{signer}"')


def _may(authorization: AuthorizerChain, attributes: Attributes, *, verb: str) -> bool:
    """Whether the writer has a right on the object's signer, or on all of its domain."""
    signer = attributes.obj["spec"].get("signerName", "")
    return any(
        authorization.allows(
            attributes.user, AccessRequest(verb=verb, group=GROUP, plural="signers", name=name)
        )
        for name in (signer, f"{signer.partition('/')[0]}/*")
    )


def _identify(spec: JsonObject, user: User) -> None:
    info = user.tree()
    for theirs, ours in IDENTITY.items():
        spec.pop(ours, None)
        if theirs in info:
            spec[ours] = info[theirs]


def _signs(new: JsonObject, old: JsonObject) -> bool:
    """Whether a write to status is what only a signer does: a certificate, or the word that it failed."""
    after = new.get("status") or {}
    before = old.get("status") or {}
    return after.get("certificate") != before.get("certificate") or _failed(after) != _failed(before)


def _failed(status: JsonObject) -> bool:
    return any(condition.get("type") == "Failed" for condition in status.get("conditions") or ())


def _check_subject(attributes: Attributes) -> None:
    """Refuse client certificates that would make their holder a master."""
    spec = attributes.obj["spec"]
    if spec.get("signerName") == CLIENT_SIGNER and MASTERS in _organizations(spec.get("request") or ""):
        raise _masters(attributes)


def _masters(attributes: Attributes) -> Forbidden:
    return attributes.forbid(f"use of {CLIENT_SIGNER} signer with {MASTERS} group is not allowed")


def _organizations(request: str) -> set[str]:
    """Return the groups a request's subject names; none for a request that cannot be read, which is invalid anyway."""
    from edgekube.lib import pki  # noqa: PLC0415 - loads a large library, rarely needed

    asked = pki.parse_request(request)
    return set(asked.organizations) if asked else set()
