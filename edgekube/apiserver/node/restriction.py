"""NodeRestriction: nodes may write only their own Node, pods and leases (plugin/pkg/admission/noderestriction)."""

from collections.abc import Callable, Iterable, Mapping
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network

import msgspec

from edgekube.api import names
from edgekube.api.edge import budgets
from edgekube.api.edge.boards import ANNOTATIONS, LINK_ANNOTATION, SIGNER
from edgekube.api.edge.offline_policy import CUT_OFF
from edgekube.api.helpers.annotations import MIRROR_ANNOTATION
from edgekube.api.helpers.node_labels import HOSTNAME, forbidden_labels
from edgekube.api.kinds.core_v1 import NODES, PODS
from edgekube.api.resource import AnyResource, Key
from edgekube.api.types import core_v1
from edgekube.apiserver.base.admission import Attributes, ObjectReader
from edgekube.apiserver.node.identity import PREFIX, node_of
from edgekube.apiserver.node.pod_references import pod_references
from edgekube.apiserver.node.report_limits import BroadcastBudgets, check_report
from edgekube.lib.json_types import JsonObject

CLIENT_SIGNER = "kubernetes.io/kube-apiserver-client-kubelet"
SERVING_SIGNER = "kubernetes.io/kubelet-serving"
CLAIM_STATUS = frozenset(
    {
        "capacity",
        "conditions",
        "allocatedResources",
        "allocatedResourceStatuses",
        "currentVolumeAttributesClassName",
        "modifyVolumeStatus",
    }
)
"""What a node may say of a claim: how a resize went."""
NOT_REPORTED = (
    ("metadata", "labels"),
    ("metadata", "annotations"),
    ("status", "resourceClaimStatuses"),
    ("status", "extendedResourceClaimStatus"),
)
"""What a write of a pod's status could change, and controllers act on: a Job's index, a deletion cost, claims."""


class _Placement(msgspec.Struct, frozen=True):
    """What is read of a Node's or a pod's spec, for each report."""

    node_name: str | None = msgspec.field(default=None, name="nodeName")
    pod_cidrs: list[str] | None = msgspec.field(default=None, name="podCIDRs")


class _Placed(msgspec.Struct, frozen=True):
    spec: _Placement | None = None


class NodeRestriction:
    """Rejects nodes' writes to objects of others; other users pass. `service_cidrs` returns the present ones."""

    verbs = frozenset({"create", "update", "delete"})
    everywhere = True

    def __init__(
        self, objects: ObjectReader, service_cidrs: Callable[[], Iterable[IPv4Network | IPv6Network]]
    ) -> None:
        self._objects = objects
        self._service_cidrs = service_cidrs
        self._broadcasts = BroadcastBudgets()
        self._checks: Mapping[str, Callable[[Attributes, str], None]] = {
            "nodes": self._node,
            "persistentvolumeclaims": _claim,
            "leases.coordination.k8s.io": _lease,
            "csinodes.storage.k8s.io": _named_alike,
            "certificatesigningrequests.certificates.k8s.io": _request,
        }
        self.resources = frozenset({*self._checks, "pods", "events"})

    async def validate(self, attributes: Attributes) -> None:
        """Raise Forbidden for writes to other nodes' objects."""
        node = node_of(attributes.user)
        if not node or attributes.deleted:
            return
        if attributes.verb != "delete":
            check_report(attributes, node)
            _finalizers(attributes, node)
        resource = attributes.target.row.group_resource
        if resource == "pods":
            await self._pod(attributes, node)
        elif resource == "events":
            await self._event(attributes, node)
        else:
            self._checks[resource](attributes, node)

    def _node(self, attributes: Attributes, node: str) -> None:
        """Nodes' addresses become those of load balancers: one of a Service would take its place on all nodes."""
        _node(attributes, node)
        for entry in (attributes.obj.get("status") or {}).get("addresses") or ():
            if _is_in(self._service_cidrs(), address := entry.get("address", "")):
                raise attributes.forbid(
                    f'node "{node}" cannot have the address {address}, which is in a ServiceCIDR'
                )
            # All nodes make routes of it.
            if entry.get("type") in {"InternalIP", "ExternalIP"} and (wrong := names.ip_address(address)):
                raise attributes.forbid(f'node "{node}" cannot have the address {address!r}: {wrong[0]}')
        self._broadcasts.spend(attributes, node)

    async def _pod(self, attributes: Attributes, node: str) -> None:
        if attributes.verb == "create":
            _mirror(attributes, node)
            await self._owned_by(attributes, node)
            return
        pod = attributes.old or attributes.obj
        if (pod.get("spec") or {}).get("nodeName") != node:
            raise attributes.forbid(f'node "{node}" can only change pods with spec.nodeName set to itself')
        if attributes.verb == "update" and not _going(attributes):
            _pod_status(attributes, node)
            await self._pod_addresses(attributes, node)

    async def _pod_addresses(self, attributes: Attributes, node: str) -> None:
        """Pods have addresses of their node's range: Services lead there, and policies judge by them."""
        claimed = _pod_ips(attributes.obj)
        if (attributes.obj.get("spec") or {}).get("hostNetwork") or claimed <= _pod_ips(attributes.old or {}):
            return
        ranges = [ip_network(cidr) for cidr in (await self._spec_of(NODES, Key("", node))).pod_cidrs or ()]
        foreign = [ip for ip in claimed if ranges and not _is_in(ranges, ip)]
        if foreign:
            raise attributes.forbid(f'node "{node}" has no pods at {", ".join(sorted(foreign))}')

    async def _event(self, attributes: Attributes, node: str) -> None:
        """Events go to people of the namespace: a node may tell them of itself and of the pods it runs."""
        for event in filter(None, (attributes.obj, attributes.old)):
            about = event.get("involvedObject") or {}
            if about.get("namespace") not in {None, attributes.target.namespace}:
                raise attributes.forbid(f'node "{node}" can only write events in their object\'s namespace')
            if about.get("kind") == "Node" and about.get("name") == node:
                continue
            key = Key(about.get("namespace", ""), about.get("name", ""))
            if about.get("kind") != "Pod" or (await self._spec_of(PODS, key)).node_name != node:
                raise attributes.forbid(
                    f'node "{node}" can only write events about itself and the pods on it'
                )

    async def _spec_of(self, row: AnyResource, key: Key) -> _Placement:
        found = await self._objects.find_as(row, key, shape=_Placed)
        return found.spec if found and found.spec else _Placement()

    async def _owned_by(self, attributes: Attributes, node: str) -> None:
        """A mirror pod may have one owner, the node itself."""
        owners = attributes.obj["metadata"].get("ownerReferences") or ()
        if not owners:
            return
        found = await self._objects.find(NODES, Key("", node))
        uid = found["metadata"].get("uid") if found else None
        if len(owners) > 1 or not _is_node(owners[0], node, uid):
            raise attributes.forbid(
                f'node "{node}" can only create pods with an owner reference set to itself'
            )


def _pod_ips(pod: JsonObject) -> set[str]:
    status = pod.get("status") or {}
    listed = {item.get("ip", "") for item in status.get("podIPs") or ()}
    return (listed | {status.get("podIP") or ""}) - {""}


def _is_in(ranges: Iterable[IPv4Network | IPv6Network], ip: str) -> bool:
    try:
        return any(ip_address(ip) in each for each in ranges)
    except ValueError:
        return False


def _is_node(owner: JsonObject, node: str, uid: str | None) -> bool:
    same = (owner.get("apiVersion"), owner.get("kind"), owner.get("name")) == ("v1", "Node", node)
    return (
        same
        and owner.get("uid") == uid
        and not owner.get("blockOwnerDeletion")
        and bool(owner.get("controller"))
    )


def _mirror(attributes: Attributes, node: str) -> None:
    pod = attributes.obj
    spec = pod.get("spec") or {}
    if MIRROR_ANNOTATION not in (pod["metadata"].get("annotations") or {}):
        raise attributes.forbid(f'node "{node}" can only create mirror pods')
    if spec.get("nodeName") != node:
        raise attributes.forbid(f'node "{node}" can only create pods with spec.nodeName set to itself')
    if spec.get("serviceAccountName") or "resourceClaims" in spec:
        raise attributes.forbid(
            f'node "{node}" can not create pods that reference a service account or resource claims'
        )
    references = pod_references(msgspec.convert(pod, core_v1.Pod))
    others = {plural for plural, _, _ in references} - {"serviceaccounts"}
    if others:
        raise attributes.forbid(
            f'node "{node}" can not create pods that reference {", ".join(sorted(others))}'
        )
    # Either would keep others' pods from running: a StatefulSet's name, an anti-affinity to all on all nodes.
    if not attributes.name.endswith(f"-{node}"):
        raise attributes.forbid(f'node "{node}" can only create pods whose names end in "-{node}"')
    if spec.get("affinity"):
        raise attributes.forbid(f'node "{node}" can not create pods with an affinity')


def _going(attributes: Attributes) -> bool:
    """Whether an update is the server's own step of a deletion or an eviction, and so not the node's."""
    return bool(attributes.obj["metadata"].get("deletionTimestamp")) and not attributes.subresource


def _finalizers(attributes: Attributes, node: str) -> None:
    """By a finalizer a node would keep its Node, or a mirror pod and with it a namespace, from being deleted."""
    if attributes.old is not None and _going(attributes):
        return
    if _part(attributes.obj, "metadata", "finalizers") != _part(
        attributes.old or {}, "metadata", "finalizers"
    ):
        raise attributes.forbid(f'node "{node}" is not allowed to modify finalizers')


def _pod_status(attributes: Attributes, node: str) -> None:
    if attributes.subresource not in {"status", "eviction"}:
        raise attributes.forbid(f'node "{node}" can only update pod status')
    old = attributes.old or {"metadata": {}}
    for above, field in NOT_REPORTED:
        if _part(attributes.obj, above, field) != _part(old, above, field):
            raise attributes.forbid(f'node "{node}" cannot update {field} through pod status')
    # By it a node would have copies of its pod made, and then have the others deleted in favour of its own.
    if _cut_off(attributes.obj) != _cut_off(old):
        raise attributes.forbid(f'node "{node}" cannot update the condition {CUT_OFF}')


def _cut_off(pod: JsonObject) -> list[tuple[object, ...]]:
    return [
        tuple(each.get(field) or None for field in ("status", "reason", "lastTransitionTime"))
        for each in (pod.get("status") or {}).get("conditions") or ()
        if each.get("type") == CUT_OFF
    ]


def _node(attributes: Attributes, node: str) -> None:
    name = attributes.obj["metadata"].get("name", "")
    if attributes.verb == "delete" or name != node:
        raise attributes.forbid(f'node "{node}" is not allowed to {_word(attributes)} node "{name}"')
    old = attributes.old
    before = (old["metadata"].get("labels") if old else None) or {}
    after = attributes.obj["metadata"].get("labels") or {}
    wrong = forbidden_labels(after, before)
    # Volumes and pods are bound to nodes by this label.
    if after.get(HOSTNAME, node) != node and after.get(HOSTNAME) != before.get(HOSTNAME):
        wrong = [HOSTNAME, *wrong]
    if wrong:
        deed = "modify labels" if old else "set the following labels"
        raise attributes.forbid(f'node "{node}" is not allowed to {deed}: {", ".join(wrong)}')
    notes, noted = (
        ((each or {}).get("metadata") or {}).get("annotations") or {} for each in (attributes.obj, old)
    )
    if any(notes.get(name) != noted.get(name) for name in ANNOTATIONS):
        raise attributes.forbid(f'node "{node}" is not allowed to say which board it is')
    # By the first it would hide that it is being carried away.
    for note in (LINK_ANNOTATION, *budgets.PARSERS):
        if notes.get(note) != noted.get(note):
            raise attributes.forbid(f'node "{node}" is not allowed to modify the annotation {note}')
    if old is not None:
        _node_update(attributes, node, old=old)


def _node_update(attributes: Attributes, node: str, *, old: JsonObject) -> None:
    if _part(attributes.obj, "spec", "taints") != _part(old, "spec", "taints"):
        raise attributes.forbid(f'node "{node}" is not allowed to modify taints')
    for above, field in (
        ("metadata", "ownerReferences"),
        ("spec", "podCIDR"),
        ("spec", "podCIDRs"),
        ("spec", "providerID"),
    ):
        if _part(attributes.obj, above, field) != _part(old, above, field):
            raise attributes.forbid(f'node "{node}" is not allowed to modify {field}')
    if _part(old, "spec", "unschedulable") and not _part(attributes.obj, "spec", "unschedulable"):
        raise attributes.forbid(f'node "{node}" is not allowed to uncordon itself')


def _part(obj: JsonObject, above: str, name: str) -> object:
    return (obj.get(above) or {}).get(name) or None


def _word(attributes: Attributes) -> str:
    return "delete" if attributes.verb == "delete" else "modify"


def _claim(attributes: Attributes, node: str) -> None:
    if attributes.verb != "update" or attributes.subresource != "status":
        raise attributes.forbid(f'node "{node}" may only update PVC status')
    if _without_resize(attributes.obj) != _without_resize(attributes.old or {}):
        raise attributes.forbid(f'node "{node}" is not allowed to update fields other than those of a resize')


def _without_resize(claim: JsonObject) -> JsonObject:
    status = {name: value for name, value in (claim.get("status") or {}).items() if name not in CLAIM_STATUS}
    meta = {name: value for name, value in (claim.get("metadata") or {}).items() if name != "managedFields"}
    return {"spec": claim.get("spec"), "metadata": meta, "status": status}


def _lease(attributes: Attributes, node: str) -> None:
    if attributes.target.namespace != "kube-node-lease":
        raise attributes.forbid('can only access leases in the "kube-node-lease" system namespace')
    _named_alike(attributes, node)


def _named_alike(attributes: Attributes, node: str) -> None:
    if attributes.obj["metadata"].get("name") != node:
        plural = attributes.target.row.kind.lower()
        raise attributes.forbid(f"can only access {plural} with the same name as the requesting node")


def _request(attributes: Attributes, node: str) -> None:
    """Allow CertificateSigningRequests for the node's own name only."""
    spec = attributes.obj.get("spec") or {}
    if attributes.verb != "create" or spec.get("signerName") not in {CLIENT_SIGNER, SERVING_SIGNER, SIGNER}:
        return
    from edgekube.lib import pki  # noqa: PLC0415 - loads a large library, rarely needed

    asked = pki.parse_request(spec.get("request") or "")
    # One that cannot be read may be for anybody.
    name = "" if asked is None else asked.name
    if name != f"{PREFIX}{node}":
        raise attributes.forbid(
            f'requesting node "{node}" may only create certificate requests for its own name, not "{name}"'
        )
