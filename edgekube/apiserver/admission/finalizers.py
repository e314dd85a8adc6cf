"""Keeps the users of a namespace from removing finalizers that protect something outside of it."""

from edgekube.api.edge.resource_claims import FINALIZER as CLAIM_FINALIZER
from edgekube.apiserver.base.admission import Attributes
from edgekube.apiserver.base.authorization import AccessRequest, AuthorizerChain

FINALIZERS = {
    "resourceclaims.resource.k8s.io": CLAIM_FINALIZER,
    "services": "service.kubernetes.io/load-balancer-cleanup",
    "persistentvolumeclaims": "cloud.edgekube.io/volume",
}
"""Without these, a device in use goes to a second pod, or a load balancer or a disk stays in the cloud."""


class ProtectedFinalizers:
    """Restores such a finalizer. Rejecting the write would break `kubectl replace`, which omits it."""

    verbs = frozenset({"update"})
    resources = frozenset(FINALIZERS)

    def __init__(self, authorization: AuthorizerChain) -> None:
        self._authorization = authorization

    async def admit(self, attributes: Attributes) -> None:
        """Keep the finalizer unless the user may change such objects in all namespaces."""
        assert attributes.old is not None
        resource = attributes.target.resource
        finalizer = FINALIZERS[resource.group_resource]
        remaining = attributes.obj["metadata"].get("finalizers") or []
        if finalizer in remaining or finalizer not in attributes.old["metadata"].get("finalizers", ()):
            return
        requests = (
            AccessRequest(verb=verb, group=resource.group, plural=resource.plural)
            for verb in ("update", "patch")
        )
        if not any(self._authorization.allows(attributes.user, each) for each in requests):
            attributes.obj["metadata"]["finalizers"] = [*remaining, finalizer]
            attributes.warnings.append(f"only a cluster administrator can remove the finalizer {finalizer}")
