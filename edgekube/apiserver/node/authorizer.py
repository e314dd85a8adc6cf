"""The Node authorizer (plugin/pkg/auth/authorizer/node in Kubernetes)."""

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
OWN = frozenset({"get", "create", "update", "patch", "delete"})

Resource = tuple[str, str, str]
"""Group, plural, subresource."""

ANY_NODE: Mapping[Resource, frozenset[str]] = {
    ("authentication.k8s.io", "tokenreviews", ""): frozenset({"create"}),
    ("authorization.k8s.io", "subjectaccessreviews", ""): frozenset({"create"}),
    ("authorization.k8s.io", "localsubjectaccessreviews", ""): frozenset({"create"}),
    ("", "services", ""): READ,
    ("", "endpoints", ""): frozenset({"get"}),
    ("", "events", ""): frozenset({"create"}),
    ("", "pods", ""): frozenset({"create"}),
    ("certificates.k8s.io", "certificatesigningrequests", ""): frozenset({"create"}),
    ("storage.k8s.io", "csidrivers", ""): READ,
    ("node.k8s.io", "runtimeclasses", ""): READ,
}
"""
Admission narrows what is created to the node's own.

For changes it would come too late: the errors of a patch tell what the object holds,
and an eviction has spent its disruption budget by then.
"""
CLIENT_AUTHORITY = (("", "configmaps", ""), "get", "kube-system", "extension-apiserver-authentication")
"""The certificate of the clients' CA, by which a node knows who calls its port 10250."""


class NodeAuthorizer:
    """Allows a node's requests for its own objects and those its pods refer to; has no opinion on other users."""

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
            ("storage.k8s.io", "csinodes", ""): _own_csi_node,
            ("storage.k8s.io", "volumeattachments", ""): self._attachment,
        }

    def allows(self, user: User, access: AccessRequest) -> bool | None:
        """Return True, or None for no opinion."""
        node = node_of(user)
        if not node or not access.plural:
            return None
        resource = (access.group, access.plural, access.subresource)
        if access.verb in ANY_NODE.get(resource, ()):
            return True
        if (resource, access.verb, access.namespace, access.name) == CLIENT_AUTHORITY:
            return True
        check = self._guarded.get(resource)
        return True if check is not None and check(node, access) else None

    def _refers(self, node: str, access: AccessRequest) -> bool:
        return self._graph.refers(node, (access.plural, access.namespace, access.name))

    def _referred(self, node: str, access: AccessRequest) -> bool:
        """Single objects only; of claims and volumes not even a watch."""
        verbs = READ if access.plural in {"secrets", "configmaps"} else {"get"}
        return access.verb in verbs and bool(access.name) and self._refers(node, access)

    def _claim_status(self, node: str, access: AccessRequest) -> bool:
        return access.verb in CHANGE | {"get"} and self._refers(node, access)

    def _token(self, node: str, access: AccessRequest) -> bool:
        return access.verb == "create" and self._refers(node, access)

    def _account(self, node: str, access: AccessRequest) -> bool:
        return access.verb == "get" and self._refers(node, access)

    def _pod(self, node: str, access: AccessRequest) -> bool:
        """A node's pods, one or all of them (KEP-4601)."""
        if access.verb == "get":
            return self._graph.runs(node, access.namespace, access.name)
        if access.verb == "delete":
            return not self._is_foreign_pod(node, access.namespace, access.name)
        chosen = access.selected("spec.nodeName") == node
        single = bool(access.name) and self._graph.runs(node, access.namespace, access.name)
        return access.verb in {"list", "watch", "deletecollection"} and (chosen or single)

    def _is_foreign_pod(self, node: str, namespace: str, name: str) -> bool:
        """One that does not exist is not: a node has to hear NotFound of its deleted pods."""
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
        """Others' tell the codes, serial numbers and addresses of boards that wait to join."""
        entry = self._caches.of(CERTIFICATE_SIGNING_REQUESTS).get("", access.name)
        return access.verb in READ and entry is not None and is_request_of(entry, node)

    def _attachment(self, node: str, access: AccessRequest) -> bool:
        entry = self._caches.of(VOLUME_ATTACHMENTS).get("", access.name) if access.verb == "get" else None
        return entry is not None and msgspec.json.decode(entry.raw)["spec"].get("nodeName") == node


def _own_node(node: str, access: AccessRequest) -> bool:
    return access.verb in READ | CHANGE and node == access.name


def _own_lease(node: str, access: AccessRequest) -> bool:
    """The name of what is created is in its body, where admission sees it."""
    named = access.name == node or (access.verb == "create" and not access.name)
    return access.namespace == LEASE_NAMESPACE and access.verb in OWN and named


def _own_csi_node(node: str, access: AccessRequest) -> bool:
    return access.verb in OWN and (access.name == node or (access.verb == "create" and not access.name))
