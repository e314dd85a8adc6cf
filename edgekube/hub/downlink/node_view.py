"""
Objects as a node sees them, with a version for each.

What a node need not know is left out, and what changes without meaning anything to the node does
not change the version: a pod's status as the node itself reported it, a node's heartbeats.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from hashlib import blake2b
from typing import Any

import msgspec

from edgekube.api.edge.devices import DRIVER, INVENTORY_ANNOTATION
from edgekube.api.edge.offline_policy import CUT_OFF
from edgekube.api.edge.resource_claims import RESOURCE_CLAIMS_PATH, ClaimedDevices
from edgekube.api.helpers.device_taints import device_id, results_of
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.helpers.taints import TO_BE_DELETED
from edgekube.api.helpers.trust_bundles import TRUST_BUNDLES_PATH, TrustBundle
from edgekube.api.resource import Object
from edgekube.api.types import certificates_v1, core_v1, meta_v1, networking_v1, resource_v1
from edgekube.hub.object_refs import CLAIMS, NAMESPACES, PODS, POLICIES, SLICES, VOLUMES, ObjectRef
from edgekube.lib.pod_pki import read_certificates
from edgekube.transport.wire import ObjectDelta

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
    }
)
"""Pod conditions that the node reports itself."""
SHARED_CHARACTERS = 1024
READ_PREFIXES = ("edgekube.io/", "kubernetes.io/", "service.kubernetes.io/", "endpointslice.kubernetes.io/")


def _pod(pod: core_v1.Pod) -> core_v1.Pod:
    """Return what of a pod matters to its node: not the status that it reported itself."""
    status = pod.status
    foreign = tuple(
        core_v1.PodCondition(type=c.type, status=c.status)
        for c in status.conditions
        if c.type not in KUBELET_CONDITIONS and c.type != CUT_OFF
    )
    phase = status.phase if status.phase in TERMINAL_PHASES else ""
    return replace(pod, status=core_v1.PodStatus(phase=phase, conditions=foreign))


def is_same_to_node(old: core_v1.Pod, new: core_v1.Pod) -> bool:
    """Tell whether a pod changed in nothing but what its node reported."""
    return (
        old.spec == new.spec
        and replace(old.metadata, resource_version=new.metadata.resource_version) == new.metadata
        and _pod(old).status == _pod(new).status
    )


def _node(node: core_v1.Node) -> core_v1.Node:
    """Return what nodes need: addresses, pod CIDRs, labels, and whether it is about to go; no heartbeats."""
    meta = node.metadata
    return core_v1.Node(
        metadata=meta_v1.ObjectMeta(
            name=meta.name,
            uid=meta.uid,
            labels=meta.labels,
            annotations={
                name: text for name, text in meta.annotations.items() if name != INVENTORY_ANNOTATION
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


def _shared(obj: Any) -> Any:
    """Return a Service or an EndpointSlice with little metadata: every board keeps them, whoever wrote them."""
    meta = obj.metadata
    kept = replace(
        meta, labels=_few(meta.labels), annotations=_few(meta.annotations), finalizers=(), owner_references=()
    )
    return replace(obj, metadata=kept)


def _few(pairs: Mapping[str, str]) -> dict[str, str]:
    """Return what fits into SHARED_CHARACTERS, first what agents may read."""
    kept = {}
    left = SHARED_CHARACTERS
    for name in sorted(pairs, key=lambda name: not name.startswith(READ_PREFIXES)):
        if (size := len(name) + len(pairs[name])) <= left:
            kept[name] = pairs[name]
            left = left - size
    return kept


def _policy(policy: networking_v1.NetworkPolicy) -> networking_v1.NetworkPolicy:
    """Return what is enforced."""
    meta = policy.metadata
    kept = meta_v1.ObjectMeta(
        name=meta.name, namespace=meta.namespace, uid=meta.uid, resource_version=meta.resource_version
    )
    return networking_v1.NetworkPolicy(metadata=kept, spec=policy.spec)


def _name_and_labels(meta: meta_v1.ObjectMeta) -> meta_v1.ObjectMeta:
    return meta_v1.ObjectMeta(
        name=meta.name, uid=meta.uid, labels=meta.labels, resource_version=meta.resource_version
    )


def _namespace(space: core_v1.Namespace) -> core_v1.Namespace:
    """Return what policies ask of a namespace: its labels."""
    return core_v1.Namespace(metadata=_name_and_labels(space.metadata))


def _trust_bundle(bundle: certificates_v1.ClusterTrustBundle) -> TrustBundle:
    """Return what volumes choose a bundle by, and its certificates without what is between them."""
    return TrustBundle(
        metadata=_name_and_labels(bundle.metadata),
        signer_name=bundle.spec.signer_name,
        anchors=_anchors(bundle.spec.trust_bundle),
    )


@lru_cache(2)
def _anchors(pem: str) -> tuple[str, ...]:
    """A bundle that has changed goes to many nodes."""
    return tuple(each.pem for each in read_certificates(pem))


def _resource_claim(claim: resource_v1.ResourceClaim) -> ClaimedDevices:
    """Return which devices of which node are whose."""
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


SENT_FIELDS: Mapping[str, Callable[[Any], Any]] = {
    NODES: _node,
    "v1/services": _shared,
    SLICES: _shared,
    POLICIES: _policy,
    NAMESPACES: _namespace,
    RESOURCE_CLAIMS_PATH: _resource_claim,
    TRUST_BUNDLES_PATH: _trust_bundle,
}
"""Path → what is sent instead of the object."""
VERSIONED_FIELDS: Mapping[str, Callable[[Any], Any]] = {
    PODS: _pod,
    CLAIMS: lambda claim: replace(claim, status=None),
    VOLUMES: lambda volume: replace(volume, status=None),
}
"""Path → what of that makes the version."""


@dataclass(slots=True)
class ViewVersions:
    """Versions of objects as nodes see them, remembered by resourceVersion, which never repeats."""

    _known: dict[ObjectRef, tuple[str, str]] = field(default_factory=dict)

    def version(self, ref: ObjectRef, obj: Object) -> str:
        """Return the version of `obj` as a node sees it."""
        now = obj.metadata.resource_version
        known = self._known.get(ref)
        if known is None or known[0] != now:
            known = self._known[ref] = (now, content_version(ref.path, obj))
        return known[1]

    def keep(self, ref: ObjectRef, old: Object, *, new: Object) -> None:
        """Note that an object changed in nothing that nodes see."""
        known = self._known.get(ref)
        if known is not None and known[0] == old.metadata.resource_version:
            self._known[ref] = (new.metadata.resource_version, known[1])

    def forget(self, ref: ObjectRef) -> None:
        """Drop what is gone."""
        self._known.pop(ref, None)


def to_json_tree(struct: Any) -> Any:
    """Return a Struct, or several, as a JSON tree."""
    return msgspec.json.decode(msgspec.json.encode(struct))


def object_delta(ref: ObjectRef, version: str, obj: Object) -> ObjectDelta:
    """Return the object as it is sent."""
    return ObjectDelta(ref.path, ref.namespace, ref.name, version, msgspec.json.encode(_sent(ref.path, obj)))


def _sent(path: str, obj: Any) -> Any:
    return SENT_FIELDS[path](obj) if path in SENT_FIELDS else obj


def content_version(path: str, obj: Any) -> str:
    """Return a hash of what matters to nodes of an object."""
    shown = _sent(path, obj)
    if path in VERSIONED_FIELDS:
        shown = VERSIONED_FIELDS[path](shown)
    plain = replace(shown, metadata=replace(shown.metadata, resource_version=""))
    return blake2b(msgspec.json.encode(plain), digest_size=8).hexdigest()
