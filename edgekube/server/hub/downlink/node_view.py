"""Reduces API objects to the fields that nodes need, and computes a version for each.

The version is a hash of the content, and a node receives an object again only when this version changes.
Changes that do not matter to a node leave the version unchanged. Examples are the pod status that the node
itself reported, and the heartbeats of Nodes.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from hashlib import blake2b
from typing import Any

import msgspec

from edgekube.api.edge.board_annotations import ROUTERS_ANNOTATION, SUBNETS_ANNOTATION
from edgekube.api.edge.devices import DRIVER, INVENTORY_ANNOTATION
from edgekube.api.edge.failure_causes import CONTAINER_CAUSE_PREFIX
from edgekube.api.edge.image_pins import IMAGE_DIGESTS
from edgekube.api.edge.listeners import PORT_CLOSED
from edgekube.api.edge.local_volumes import LOCAL_VOLUMES_PATH, LocalVolume, LocalVolumeStatus
from edgekube.api.edge.offline_policy import NODE_OFFLINE
from edgekube.api.edge.pod_rollouts import DOWNLOAD_CAUSE, SWITCHED, UPDATE_DIGESTS, UPDATE_READY
from edgekube.api.edge.pushed_images import (
    PUSHED_IMAGES_PATH,
    REPOSITORY_ANNOTATION,
    PushedImage,
    PushedImageSpec,
    repository_of,
)
from edgekube.api.edge.resource_claims import RESOURCE_CLAIMS_PATH, ClaimedDevices, unneeded_claims
from edgekube.api.helpers.annotations import ANNOUNCED_BY_ANNOTATION, CONFINED_ANNOTATION
from edgekube.api.helpers.device_taints import device_id, results_of
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.helpers.taints import TO_BE_DELETED
from edgekube.api.helpers.trust_bundles import TRUST_BUNDLES_PATH, TrustBundle
from edgekube.api.resource import Object
from edgekube.api.types import certificates_v1, core_v1, meta_v1, networking_v1, resource_v1
from edgekube.lib.pod_pki import read_certificates
from edgekube.protocol.wire import ObjectDelta
from edgekube.server.hub.object_refs import CLAIMS, NAMESPACES, PODS, POLICIES, SLICES, VOLUMES, ObjectRef

replace = msgspec.structs.replace

NODES = "v1/nodes"
KUBELET_CONDITIONS = frozenset(
    {
        "Initialized",
        "Ready",
        "ContainersReady",
        "PodReadyToStartContainers",
        "PodResizePending",
        "PodResizeInProgress",
        "AllContainersRestarting",
        UPDATE_READY,
        DOWNLOAD_CAUSE,
        UPDATE_DIGESTS,
        IMAGE_DIGESTS,
        SWITCHED,
        PORT_CLOSED,
    }
)
MAX_METADATA_CHARACTERS = 1024
"""The limit for the total length of the labels of a Service or EndpointSlice that is sent to nodes.

The same limit applies to its annotations.
"""
AGENT_PREFIXES = ("edgekube.io/", "kubernetes.io/", "service.kubernetes.io/", "endpointslice.kubernetes.io/")
"""The prefixes of the labels and annotations that agents may read. They are kept first."""
_PROTECTED = frozenset({ANNOUNCED_BY_ANNOTATION, CONFINED_ANNOTATION})
"""The annotations that a user cannot change, and so must not be able to displace with others."""


def is_kubelet_condition(kind: str) -> bool:
    """Return whether the node itself reports the pod conditions of a type."""
    return kind in KUBELET_CONDITIONS or kind.startswith(CONTAINER_CAUSE_PREFIX)


def _pod(pod: core_v1.Pod) -> core_v1.Pod:
    """Return a copy of the pod without the status fields that the pod's own node reports."""
    status = pod.status
    other_conditions = tuple(
        core_v1.PodCondition(type=c.type, status=c.status)
        for c in status.conditions
        if not is_kubelet_condition(c.type) and c.type != NODE_OFFLINE
    )
    phase = status.phase if status.phase in TERMINAL_PHASES else ""
    unneeded = tuple(core_v1.PodResourceClaimStatus(name=name) for name in unneeded_claims(pod))
    return replace(
        pod,
        status=core_v1.PodStatus(phase=phase, conditions=other_conditions, resource_claim_statuses=unneeded),
    )


def is_same_to_node(old: core_v1.Pod, new: core_v1.Pod) -> bool:
    """Return True if two versions of a pod differ only in the status that its node reported."""
    return (
        old.spec == new.spec
        and replace(old.metadata, resource_version=new.metadata.resource_version) == new.metadata
        and _pod(old).status == _pod(new).status
    )


def _claim(claim: core_v1.PersistentVolumeClaim) -> core_v1.PersistentVolumeClaim:
    """Return a copy of a claim with only the status fields that show the progress of an expansion."""
    status = claim.status or core_v1.PersistentVolumeClaimStatus()
    progress = core_v1.PersistentVolumeClaimStatus(
        capacity=status.capacity,
        allocated_resource_statuses=status.allocated_resource_statuses,
        # The node retries whenever it receives the claim, so its own error must not change the version.
        conditions=tuple(each for each in status.conditions if each.type == "FileSystemResizePending"),
    )
    return replace(claim, status=progress)


def _node(node: core_v1.Node) -> core_v1.Node:
    """Reduce a Node to the fields that agents need.

    These are its addresses, pod CIDRs and metadata, and the fields that show that it is cordoned or being
    removed.
    """
    meta = node.metadata
    return core_v1.Node(
        metadata=meta_v1.ObjectMeta(
            name=meta.name,
            uid=meta.uid,
            labels=meta.labels,
            annotations={
                name: text
                for name, text in meta.annotations.items()
                if name not in {INVENTORY_ANNOTATION, ROUTERS_ANNOTATION, SUBNETS_ANNOTATION}
            },
            creation_timestamp=meta.creation_timestamp,
            deletion_timestamp=meta.deletion_timestamp,
            resource_version=meta.resource_version,
        ),
        spec=core_v1.NodeSpec(
            taints=tuple(taint for taint in node.spec.taints if taint.key == TO_BE_DELETED),
            pod_cidr=node.spec.pod_cidr,
            pod_cidrs=node.spec.pod_cidrs,
            unschedulable=node.spec.unschedulable,
        ),
        status=core_v1.NodeStatus(addresses=node.status.addresses),
    )


def _trim_metadata(obj: Any) -> Any:
    """Limit the size of the metadata of a Service or EndpointSlice.

    Every node stores these objects, so any user who can create them could otherwise waste space on all nodes.
    """
    meta = obj.metadata
    trimmed = replace(
        meta,
        labels=_limit_size(meta.labels),
        annotations=_limit_size(meta.annotations),
        finalizers=(),
        owner_references=(),
    )
    return replace(obj, metadata=trimmed)


def _limit_size(pairs: Mapping[str, str]) -> dict[str, str]:
    """Return as many labels or annotations as fit in `MAX_METADATA_CHARACTERS`.

    Keys that start with one of `AGENT_PREFIXES` are kept first.
    """
    kept = {}
    remaining = MAX_METADATA_CHARACTERS
    for name in sorted(pairs, key=lambda name: (name not in _PROTECTED, not name.startswith(AGENT_PREFIXES))):
        if (size := len(name) + len(pairs[name])) <= remaining:
            kept[name] = pairs[name]
            remaining = remaining - size
    return kept


def _policy(policy: networking_v1.NetworkPolicy) -> networking_v1.NetworkPolicy:
    """Reduce a NetworkPolicy to its identity and spec."""
    meta = policy.metadata
    trimmed = meta_v1.ObjectMeta(
        name=meta.name, namespace=meta.namespace, uid=meta.uid, resource_version=meta.resource_version
    )
    return networking_v1.NetworkPolicy(metadata=trimmed, spec=policy.spec)


def _name_and_labels(meta: meta_v1.ObjectMeta) -> meta_v1.ObjectMeta:
    return meta_v1.ObjectMeta(
        name=meta.name, uid=meta.uid, labels=meta.labels, resource_version=meta.resource_version
    )


def _namespace(namespace: core_v1.Namespace) -> core_v1.Namespace:
    """Reduce a Namespace to its identity and the labels that network policies select on."""
    return core_v1.Namespace(metadata=_name_and_labels(namespace.metadata))


def _trust_bundle(bundle: certificates_v1.ClusterTrustBundle) -> TrustBundle:
    """Reduce a ClusterTrustBundle to its name, labels, signer name and certificates."""
    return TrustBundle(
        metadata=_name_and_labels(bundle.metadata),
        signer_name=bundle.spec.signer_name,
        anchors=_anchors(bundle.spec.trust_bundle),
    )


@lru_cache(2)
def _anchors(pem: str) -> tuple[str, ...]:
    """Split a PEM trust bundle into its certificates.

    The result is cached, because a changed bundle is sent to many nodes.
    """
    return tuple(each.pem for each in read_certificates(pem))


def _resource_claim(claim: resource_v1.ResourceClaim) -> ClaimedDevices:
    """Reduce a ResourceClaim to its allocated devices, their node and the pods that use them."""
    meta = claim.metadata
    results = results_of(claim)
    own = [each for each in results if each.driver == DRIVER]
    return ClaimedDevices(
        metadata=meta_v1.ObjectMeta(
            name=meta.name, namespace=meta.namespace, uid=meta.uid, resource_version=meta.resource_version
        ),
        devices=tuple(
            (each.request, each.device if each in own else "/".join(device_id(each))) for each in results
        ),
        node=own[0].pool if own else "",
        admin_access=tuple(each.device for each in own if each.admin_access),
        reserved_for=tuple(each.uid for each in claim.status.reserved_for),
    )


def _pushed_image(pushed: PushedImage) -> PushedImage:
    """Reduce a PushedImage to its identity, its repository, its image name and its digest."""
    meta = pushed.metadata
    return PushedImage(
        metadata=meta_v1.ObjectMeta(
            name=meta.name,
            namespace=meta.namespace,
            uid=meta.uid,
            resource_version=meta.resource_version,
            annotations={REPOSITORY_ANNOTATION: repository_of(pushed)},
        ),
        spec=PushedImageSpec(image=pushed.spec.image, digest=pushed.spec.digest),
    )


def _local_volume(volume: LocalVolume) -> LocalVolume:
    """Reduce a LocalVolume to its identity, its siblings and its spec, without the request."""
    meta = volume.metadata
    return LocalVolume(
        metadata=meta_v1.ObjectMeta(name=meta.name, uid=meta.uid, resource_version=meta.resource_version),
        spec=replace(volume.spec, request=None),
        status=LocalVolumeStatus(siblings=volume.status.siblings),
    )


SENT_FIELDS: Mapping[str, Callable[[Any], Any]] = {
    NODES: _node,
    "v1/services": _trim_metadata,
    SLICES: _trim_metadata,
    POLICIES: _policy,
    NAMESPACES: _namespace,
    RESOURCE_CLAIMS_PATH: _resource_claim,
    TRUST_BUNDLES_PATH: _trust_bundle,
    PUSHED_IMAGES_PATH: _pushed_image,
    LOCAL_VOLUMES_PATH: _local_volume,
}
"""For each resource path, the function that reduces an object to the fields that are sent."""
VERSIONED_FIELDS: Mapping[str, Callable[[Any], Any]] = {
    PODS: _pod,
    CLAIMS: _claim,
    VOLUMES: lambda volume: replace(volume, status=None),
}
"""For each resource path, the function that removes the sent fields that must not affect the version."""


@dataclass(slots=True)
class ViewVersions:
    """Caches the content hash of each API object until the object's resourceVersion changes."""

    _known: dict[ObjectRef, tuple[str, str]] = field(default_factory=dict)

    def version(self, ref: ObjectRef, obj: Object) -> str:
        """Return the hash of the fields of `obj` that matter to nodes.

        The hash is cached, and is computed again only if the object has changed.
        """
        resource_version = obj.metadata.resource_version
        known = self._known.get(ref)
        if known is None or known[0] != resource_version:
            known = self._known[ref] = (resource_version, content_version(ref.path, obj))
        return known[1]

    def keep(self, ref: ObjectRef, old: Object, *, new: Object) -> None:
        """Keep an object's cached content hash after a change that does not matter to nodes.

        Args:
            ref: The object's reference.
            old: The object before the change.
            new: The object after the change.
        """
        known = self._known.get(ref)
        if known is not None and known[0] == old.metadata.resource_version:
            self._known[ref] = (new.metadata.resource_version, known[1])

    def forget(self, ref: ObjectRef) -> None:
        """Remove the cached content hash of a deleted API object."""
        self._known.pop(ref, None)


def to_json_tree(struct: Any) -> Any:
    """Convert a Struct, or a collection of Structs, to plain dictionaries and lists."""
    return msgspec.json.decode(msgspec.json.encode(struct))


def object_delta(ref: ObjectRef, version: str, obj: Object) -> ObjectDelta:
    """Encode an object for sending to a node.

    Args:
        ref: The object's reference.
        version: The result of `content_version` for the object.
        obj: The full API object. Only the fields that nodes need are encoded.
    """
    return ObjectDelta(
        ref.path, ref.namespace, ref.name, version, msgspec.json.encode(_sent_view(ref.path, obj))
    )


def _sent_view(path: str, obj: Any) -> Any:
    return SENT_FIELDS[path](obj) if path in SENT_FIELDS else obj


def content_version(path: str, obj: Any) -> str:
    """Return a hash of the fields of an object that matter to nodes."""
    view = _sent_view(path, obj)
    if path in VERSIONED_FIELDS:
        view = VERSIONED_FIELDS[path](view)
    unversioned = replace(view, metadata=replace(view.metadata, resource_version=""))
    return blake2b(msgspec.json.encode(unversioned), digest_size=8).hexdigest()
