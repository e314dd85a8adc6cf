"""The NodeRestriction admission plugin, which lets a node write only its own objects.

These include its Node, its pods and its Lease. The plugin follows plugin/pkg/admission/noderestriction in
Kubernetes.
"""

from collections.abc import Callable, Iterable, Mapping
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network

import msgspec

from edgekube.api import names
from edgekube.api.edge import budgets
from edgekube.api.edge.board_annotations import (
    ANNOTATIONS,
    CONNECTION_ANNOTATION,
    MQTT_COMMAND_ANNOTATIONS,
    MQTT_PENDING_ANNOTATION,
    SIGNER,
)
from edgekube.api.edge.offline_policy import NODE_OFFLINE
from edgekube.api.helpers.annotations import MIRROR_ANNOTATION
from edgekube.api.helpers.mirror_pods import permitted_labels
from edgekube.api.helpers.node_labels import AGENT_LABELS, HOSTNAME, ZONE_LABELS, forbidden_labels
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
"""The status fields of a claim that a node may update, which report the progress of a resize."""
PROTECTED_POD_FIELDS = (
    ("metadata", "labels"),
    ("metadata", "annotations"),
    ("status", "resourceClaimStatuses"),
    ("status", "extendedResourceClaimStatus"),
)
"""Fields that a node must not change through a pod status update.

Controllers act on them, for example on a Job's index, a deletion cost or resource claims.
"""


class _Placement(msgspec.Struct, frozen=True):
    """The fields of a Node or Pod spec that the NodeRestriction plugin needs to check a write."""

    node_name: str | None = msgspec.field(default=None, name="nodeName")
    pod_cidrs: list[str] | None = msgspec.field(default=None, name="podCIDRs")


class _PlacementObject(msgspec.Struct, frozen=True):
    spec: _Placement | None = None


class MirrorPodLabels:
    """Removes the labels that a node may not put on its pods. It must run before plugins that add labels."""

    verbs = frozenset({"create"})
    resources = frozenset({"pods"})

    async def admit(self, attributes: Attributes) -> None:
        """Keep only the permitted labels of a pod that a node creates."""
        if not node_of(attributes.user):
            return
        meta = attributes.obj["metadata"]
        if labels := permitted_labels(attributes.target.namespace, meta.pop("labels", None) or {}):
            meta["labels"] = labels


class NodeRestriction:
    """Rejects a node's writes to objects that are not its own. Other users are not affected.

    The constructor argument `service_cidrs` is a function that returns the current service CIDRs.
    """

    verbs = frozenset({"create", "update", "delete"})
    handles_subresources = True

    def __init__(
        self, objects: ObjectReader, service_cidrs: Callable[[], Iterable[IPv4Network | IPv6Network]]
    ) -> None:
        self._objects = objects
        self._service_cidrs = service_cidrs
        self._broadcasts = BroadcastBudgets()
        self._checks: Mapping[str, Callable[[Attributes, str], None]] = {
            "nodes": self._node,
            "persistentvolumeclaims": _check_claim,
            "leases.coordination.k8s.io": _check_lease,
            "csinodes.storage.k8s.io": _check_same_name,
            "certificatesigningrequests.certificates.k8s.io": _check_certificate_request,
        }
        self.resources = frozenset({*self._checks, "pods", "events"})

    async def validate(self, attributes: Attributes) -> None:
        """Raise Forbidden if a node writes an object or a field that it may not change."""
        node = node_of(attributes.user)
        if not node or attributes.deleted:
            return
        if attributes.verb != "delete":
            check_report(attributes, node)
            _check_finalizers(attributes, node)
        resource = attributes.target.resource.group_resource
        if resource == "pods":
            await self._check_pod(attributes, node)
        elif resource == "events":
            await self._check_event(attributes, node)
        else:
            self._checks[resource](attributes, node)

    def _node(self, attributes: Attributes, node: str) -> None:
        """Check a node's write to its Node object, including the addresses and the update rate.

        A node must not report an address inside a service CIDR. Node addresses become load balancer
        addresses, so such an address would take over a Service's traffic on all nodes.
        """
        _node(attributes, node)
        for entry in (attributes.obj.get("status") or {}).get("addresses") or ():
            if _is_in(self._service_cidrs(), address := entry.get("address", "")):
                raise attributes.forbid(
                    f'node "{node}" cannot have the address {address}, which is in a ServiceCIDR'
                )
            # All nodes build routes from this address, so it must be valid.
            if entry.get("type") in {"InternalIP", "ExternalIP"} and (errors := names.ip_address(address)):
                raise attributes.forbid(f'node "{node}" cannot have the address {address!r}: {errors[0]}')
        self._broadcasts.spend(attributes, node)

    async def _check_pod(self, attributes: Attributes, node: str) -> None:
        if attributes.verb == "create" and attributes.subresource == "eviction":
            # The object is an Eviction, which does not show where the pod runs.
            if (await self._spec_of(PODS, attributes.target.key)).node_name != node:
                raise attributes.forbid(f'node "{node}" can only evict pods with spec.nodeName set to itself')
            return
        if attributes.verb == "create":
            _check_mirror_pod(attributes, node)
            await self._check_owner(attributes, node)
            return
        pod = attributes.old or attributes.obj
        if (pod.get("spec") or {}).get("nodeName") != node:
            raise attributes.forbid(f'node "{node}" can only change pods with spec.nodeName set to itself')
        if attributes.verb == "update":
            _check_pod_status(attributes, node)
            await self._check_pod_addresses(attributes, node)

    async def _check_pod_addresses(self, attributes: Attributes, node: str) -> None:
        """Require pod IPs to be in the node's pod CIDRs.

        Services send traffic to these addresses, and network policies identify pods by them.
        """
        claimed = _pod_ips(attributes.obj)
        if (attributes.obj.get("spec") or {}).get("hostNetwork") or claimed <= _pod_ips(attributes.old or {}):
            return
        pod_cidrs = [ip_network(cidr) for cidr in (await self._spec_of(NODES, Key("", node))).pod_cidrs or ()]
        foreign = [ip for ip in claimed if pod_cidrs and not _is_in(pod_cidrs, ip)]
        if foreign:
            raise attributes.forbid(
                f'node "{node}" cannot report pod IPs outside its pod CIDRs: {", ".join(sorted(foreign))}'
            )

    async def _check_event(self, attributes: Attributes, node: str) -> None:
        """Allow a node to write only Events about itself and its pods.

        Users rely on Events, so a node must not be able to forge Events about other objects.
        """
        for event in filter(None, (attributes.obj, attributes.old)):
            involved = event.get("involvedObject") or {}
            if involved.get("namespace") not in {None, attributes.target.namespace}:
                raise attributes.forbid(
                    f'node "{node}" can only write events in the namespace of their involvedObject'
                )
            if involved.get("kind") == "Node" and involved.get("name") == node:
                continue
            key = Key(involved.get("namespace", ""), involved.get("name", ""))
            if involved.get("kind") != "Pod" or (await self._spec_of(PODS, key)).node_name != node:
                raise attributes.forbid(
                    f'node "{node}" can only write events about itself and the pods on it'
                )

    async def _spec_of(self, row: AnyResource, key: Key) -> _Placement:
        found = await self._objects.find_as(row, key, shape=_PlacementObject)
        return found.spec if found and found.spec else _Placement()

    async def _check_owner(self, attributes: Attributes, node: str) -> None:
        """Require that the only owner of a mirror pod, if it has one, is the node itself."""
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


def _is_in(networks: Iterable[IPv4Network | IPv6Network], ip: str) -> bool:
    try:
        return any(ip_address(ip) in network for network in networks)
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


def _check_mirror_pod(attributes: Attributes, node: str) -> None:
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
    # The next two checks stop a node from blocking other pods. It could otherwise take the name of a
    # StatefulSet's pod, or set an anti-affinity that applies on all nodes.
    if not attributes.name.endswith(f"-{node}"):
        raise attributes.forbid(f'node "{node}" can only create pods whose names end in "-{node}"')
    if spec.get("affinity"):
        raise attributes.forbid(f'node "{node}" can not create pods with an affinity')


def _check_finalizers(attributes: Attributes, node: str) -> None:
    """Reject a node's changes to the finalizers of an object.

    With a finalizer, a node could block the deletion of its Node, or of a mirror pod and its namespace. By
    removing one, it could skip the cleanup that a controller performs before its Node is deleted.
    """
    if _part(attributes.obj, "metadata", "finalizers") != _part(
        attributes.old or {}, "metadata", "finalizers"
    ):
        raise attributes.forbid(f'node "{node}" is not allowed to modify finalizers')


def _check_pod_status(attributes: Attributes, node: str) -> None:
    if attributes.subresource not in {"status", "eviction"}:
        raise attributes.forbid(f'node "{node}" can only update pod status')
    old = attributes.old or {"metadata": {}}
    for section, field in PROTECTED_POD_FIELDS:
        if _part(attributes.obj, section, field) != _part(old, section, field):
            raise attributes.forbid(f'node "{node}" cannot update {field} through pod status')
    # With this condition, a node could cause replacements of its pod to be created, and then have them
    # deleted in favor of its own pod.
    if _offline_conditions(attributes.obj) != _offline_conditions(old):
        raise attributes.forbid(f'node "{node}" cannot update the condition {NODE_OFFLINE}')


def _offline_conditions(pod: JsonObject) -> list[tuple[object, ...]]:
    return [
        tuple(condition.get(field) or None for field in ("status", "reason", "lastTransitionTime"))
        for condition in (pod.get("status") or {}).get("conditions") or ()
        if condition.get("type") == NODE_OFFLINE
    ]


def _node(attributes: Attributes, node: str) -> None:
    name = attributes.obj["metadata"].get("name", "")
    if attributes.verb == "delete" or name != node:
        raise attributes.forbid(f'node "{node}" is not allowed to {_action_name(attributes)} node "{name}"')
    old = attributes.old
    before = (old["metadata"].get("labels") if old else None) or {}
    after = attributes.obj["metadata"].get("labels") or {}
    rejected_labels = forbidden_labels(after, before)
    # This label binds volumes and pods to a node.
    if after.get(HOSTNAME, node) != node and after.get(HOSTNAME) != before.get(HOSTNAME):
        rejected_labels = [HOSTNAME, *rejected_labels]
    if rejected_labels:
        action = "modify labels" if old else "set the following labels"
        raise attributes.forbid(f'node "{node}" is not allowed to {action}: {", ".join(rejected_labels)}')
    annotations, old_annotations = (
        ((obj or {}).get("metadata") or {}).get("annotations") or {} for obj in (attributes.obj, old)
    )
    if any(annotations.get(name) != old_annotations.get(name) for name in ANNOTATIONS):
        raise attributes.forbid(
            f'node "{node}" is not allowed to modify the annotations that identify its board'
        )
    if zones := [label for label in ZONE_LABELS if after.get(label) != before.get(label)]:
        raise attributes.forbid(f'node "{node}" is not allowed to modify labels: {", ".join(zones)}')
    if AGENT_LABELS in old_annotations and AGENT_LABELS not in annotations:
        raise attributes.forbid(f'node "{node}" is not allowed to remove the annotation {AGENT_LABELS}')
    # By changing `CONNECTION_ANNOTATION`, a node could hide that it is being physically moved. With the
    # time of an MQTT command, it could make the server refuse to cordon it. With a pending command, it
    # could forge a result.
    for key in (
        CONNECTION_ANNOTATION,
        *budgets.PARSERS,
        *MQTT_COMMAND_ANNOTATIONS.values(),
        MQTT_PENDING_ANNOTATION,
    ):
        if annotations.get(key) != old_annotations.get(key):
            raise attributes.forbid(f'node "{node}" is not allowed to modify the annotation {key}')
    if old is not None:
        _check_node_update(attributes, node, old=old)


def _check_node_update(attributes: Attributes, node: str, *, old: JsonObject) -> None:
    if _part(attributes.obj, "spec", "taints") != _part(old, "spec", "taints"):
        raise attributes.forbid(f'node "{node}" is not allowed to modify taints')
    for section, field in (
        ("metadata", "ownerReferences"),
        ("spec", "podCIDR"),
        ("spec", "podCIDRs"),
        ("spec", "providerID"),
    ):
        if _part(attributes.obj, section, field) != _part(old, section, field):
            raise attributes.forbid(f'node "{node}" is not allowed to modify {field}')
    if _part(old, "spec", "unschedulable") and not _part(attributes.obj, "spec", "unschedulable"):
        raise attributes.forbid(f'node "{node}" is not allowed to uncordon itself')


def _part(obj: JsonObject, section: str, name: str) -> object:
    return (obj.get(section) or {}).get(name) or None


def _action_name(attributes: Attributes) -> str:
    return "delete" if attributes.verb == "delete" else "modify"


def _check_claim(attributes: Attributes, node: str) -> None:
    if attributes.verb != "update" or attributes.subresource != "status":
        raise attributes.forbid(f'node "{node}" may only update PVC status')
    if _without_resize(attributes.obj) != _without_resize(attributes.old or {}):
        raise attributes.forbid(
            f'node "{node}" is not allowed to update PersistentVolumeClaim fields other than the '
            "status fields for volume resizing"
        )


def _without_resize(claim: JsonObject) -> JsonObject:
    status = {name: value for name, value in (claim.get("status") or {}).items() if name not in CLAIM_STATUS}
    meta = {name: value for name, value in (claim.get("metadata") or {}).items() if name != "managedFields"}
    return {"spec": claim.get("spec"), "metadata": meta, "status": status}


def _check_lease(attributes: Attributes, node: str) -> None:
    if attributes.target.namespace != "kube-node-lease":
        raise attributes.forbid('can only access leases in the "kube-node-lease" system namespace')
    _check_same_name(attributes, node)


def _check_same_name(attributes: Attributes, node: str) -> None:
    if attributes.obj["metadata"].get("name") != node:
        plural = attributes.target.resource.kind.lower()
        raise attributes.forbid(f"can only access {plural} with the same name as the requesting node")


def _check_certificate_request(attributes: Attributes, node: str) -> None:
    """Allow a node to create CertificateSigningRequests only for its own name."""
    spec = attributes.obj.get("spec") or {}
    if attributes.verb != "create" or spec.get("signerName") not in {CLIENT_SIGNER, SERVING_SIGNER, SIGNER}:
        return
    from edgekube.lib import pki  # noqa: PLC0415 - slow to load and rarely needed

    parsed = pki.parse_request(spec.get("request") or "")
    # A request that cannot be parsed could be for any name, so it is rejected.
    name = "" if parsed is None else parsed.name
    if name != f"{PREFIX}{node}":
        raise attributes.forbid(
            f'requesting node "{node}" may only create certificate requests for its own name, not "{name}"'
        )
