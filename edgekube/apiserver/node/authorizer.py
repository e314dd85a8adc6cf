"""The Node authorizer, which limits each node to the objects that it needs.

It follows plugin/pkg/auth/authorizer/node in Kubernetes.
"""

from collections.abc import Callable, Mapping

import msgspec

from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS
from edgekube.api.kinds.core_v1 import EVENTS, PODS
from edgekube.api.kinds.storage_v1 import VOLUME_ATTACHMENTS
from edgekube.apiserver.base.authorization import AccessRequest
from edgekube.apiserver.base.user import User
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.node.identity import node_of
from edgekube.apiserver.node.pod_references import PodReferenceCache
from edgekube.apiserver.node.quota import is_request_of

LEASE_NAMESPACE = "kube-node-lease"
READ = frozenset({"get", "list", "watch"})
CHANGE = frozenset({"update", "patch"})
OWNER_VERBS = frozenset({"get", "create", "update", "patch", "delete"})

Resource = tuple[str, str, str]
"""The API group, plural name and subresource of a resource."""

ALLOWED_FOR_ALL_NODES: Mapping[Resource, frozenset[str]] = {
    ("authentication.k8s.io", "tokenreviews", ""): frozenset({"create"}),
    ("authorization.k8s.io", "subjectaccessreviews", ""): frozenset({"create"}),
    ("authorization.k8s.io", "localsubjectaccessreviews", ""): frozenset({"create"}),
    ("", "services", ""): READ,
    ("", "endpoints", ""): frozenset({"get"}),
    ("", "events", ""): frozenset({"create"}),
    ("", "pods", ""): frozenset({"create"}),
    ("certificates.k8s.io", "certificatesigningrequests", ""): frozenset({"create"}),
    # The gateway behind this subresource restricts a node to its own volumes, which may be restored from
    # the backups of a volume that no longer exists.
    ("edgekube.io", "localvolumes", "backups"): frozenset({"create", "delete", "get"}),
    ("storage.k8s.io", "csidrivers", ""): READ,
    ("node.k8s.io", "runtimeclasses", ""): READ,
}
"""The verbs that every node may use on each resource.

Admission restricts creates to a node's own objects. Changes must be restricted here instead, because
admission would be too late. The errors of a patch reveal the object's content, and an eviction has already
used its disruption budget by then.
"""
CLIENT_CA_REQUEST = (("", "configmaps", ""), "get", "kube-system", "extension-apiserver-authentication")
"""The request for the client CA certificate, which a node needs to authenticate clients on port 10250."""


class NodeAuthorizer:
    """Allows a node to access its own objects and the objects that its pods refer to.

    It makes no decision about other users.
    """

    def __init__(self, caches: WatchCaches) -> None:
        self._caches = caches
        self._graph = PodReferenceCache(caches)
        guarded = {
            "secrets": self._referred,
            "configmaps": self._referred,
            "persistentvolumeclaims": self._referred,
            "persistentvolumes": self._referred,
        }
        self._guarded: dict[Resource, Callable[[str, AccessRequest], bool]] = {
            **{("", plural, ""): check for plural, check in guarded.items()},
            ("", "persistentvolumeclaims", "status"): self._claim_status,
            ("", "serviceaccounts", "token"): self._token,
            ("", "serviceaccounts", ""): self._account,
            ("", "pods", ""): self._pod,
            ("", "pods", "status"): self._pod_status,
            ("", "pods", "eviction"): self._eviction,
            ("", "events", ""): self._event,
            ("", "nodes", ""): _own_node,
            ("", "nodes", "status"): _own_node,
            ("certificates.k8s.io", "certificatesigningrequests", ""): self._certificate_request,
            ("coordination.k8s.io", "leases", ""): _own_lease,
            ("edgekube.io", "pushedimages", "registry"): self._pushed_image,
            ("storage.k8s.io", "csinodes", ""): _own_csi_node,
            ("storage.k8s.io", "volumeattachments", ""): self._attachment,
        }

    def allows(self, user: User, access: AccessRequest) -> bool | None:
        """Return True if the request is allowed, or None to leave the decision to other authorizers."""
        node = node_of(user)
        if not node or not access.plural:
            return None
        resource = (access.group, access.plural, access.subresource)
        if access.verb in ALLOWED_FOR_ALL_NODES.get(resource, ()):
            return True
        if (resource, access.verb, access.namespace, access.name) == CLIENT_CA_REQUEST:
            return True
        check = self._guarded.get(resource)
        return True if check is not None and check(node, access) else None

    def _refers(self, node: str, access: AccessRequest) -> bool:
        return self._graph.refers(node, (access.plural, access.namespace, access.name))

    def _referred(self, node: str, access: AccessRequest) -> bool:
        """Allow a node to read a named object that one of its pods refers to.

        Only Secrets and ConfigMaps can also be listed and watched.
        """
        verbs = READ if access.plural in {"secrets", "configmaps"} else {"get"}
        return access.verb in verbs and bool(access.name) and self._refers(node, access)

    def _pushed_image(self, node: str, access: AccessRequest) -> bool:
        reference = (access.plural, access.namespace, access.name)
        return self._referred(node, access) or (
            access.verb == "get" and self._graph.stands_by_for(node, reference)
        )

    def _claim_status(self, node: str, access: AccessRequest) -> bool:
        return access.verb in CHANGE | {"get"} and self._refers(node, access)

    def _token(self, node: str, access: AccessRequest) -> bool:
        return access.verb == "create" and self._refers(node, access)

    def _account(self, node: str, access: AccessRequest) -> bool:
        return access.verb == "get" and self._refers(node, access)

    def _pod(self, node: str, access: AccessRequest) -> bool:
        """Allow access to the node's own pods, by name or with a field selector (KEP-4601)."""
        if access.verb == "get":
            return self._graph.runs(node, access.namespace, access.name)
        if access.verb == "delete":
            return not self._is_foreign_pod(node, access.namespace, access.name)
        selects_node = access.selected("spec.nodeName") == node
        single = bool(access.name) and self._graph.runs(node, access.namespace, access.name)
        return access.verb in {"list", "watch", "deletecollection"} and (selects_node or single)

    def _is_foreign_pod(self, node: str, namespace: str, name: str) -> bool:
        """Return whether a pod exists and is not bound to this node.

        A missing pod does not count, because a node must receive NotFound for its deleted pods.
        """
        entry = self._caches.of(PODS).get(namespace, name)
        return entry is not None and entry.fields.get("spec.nodeName") != node

    def _pod_status(self, node: str, access: AccessRequest) -> bool:
        return access.verb in CHANGE and not self._is_foreign_pod(node, access.namespace, access.name)

    def _eviction(self, node: str, access: AccessRequest) -> bool:
        return access.verb == "create" and self._graph.runs(node, access.namespace, access.name)

    def _event(self, node: str, access: AccessRequest) -> bool:
        entry = self._caches.of(EVENTS).get(access.namespace, access.name)
        source = {"host": node} if entry is None else msgspec.json.decode(entry.raw).get("source") or {}
        return access.verb in CHANGE and source.get("host") == node

    def _certificate_request(self, node: str, access: AccessRequest) -> bool:
        """Allow a node to read only its own CertificateSigningRequests.

        The other CertificateSigningRequests contain the verification codes, serial numbers and addresses of
        machines that are waiting to join the cluster.
        """
        entry = self._caches.of(CERTIFICATE_SIGNING_REQUESTS).get("", access.name)
        return access.verb in READ and entry is not None and is_request_of(entry, node)

    def _attachment(self, node: str, access: AccessRequest) -> bool:
        entry = self._caches.of(VOLUME_ATTACHMENTS).get("", access.name) if access.verb == "get" else None
        return entry is not None and msgspec.json.decode(entry.raw)["spec"].get("nodeName") == node


def _own_node(node: str, access: AccessRequest) -> bool:
    return access.verb in READ | CHANGE and node == access.name


def _own_lease(node: str, access: AccessRequest) -> bool:
    """Allow a node to access its own Lease.

    A create request has the Lease's name only in its body, so the name is checked later, during admission.
    """
    named = access.name == node or (access.verb == "create" and not access.name)
    return access.namespace == LEASE_NAMESPACE and access.verb in OWNER_VERBS and named


def _own_csi_node(node: str, access: AccessRequest) -> bool:
    return access.verb in OWNER_VERBS and (
        access.name == node or (access.verb == "create" and not access.name)
    )
