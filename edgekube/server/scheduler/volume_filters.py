"""Define the volume filter plugins, and find volumes for a pod's unbound claims."""

from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass

from edgekube.api.helpers import persistent_volumes as rules
from edgekube.api.helpers.pod_references import pod_claims
from edgekube.api.resource import Key
from edgekube.server.scheduler.filters import FITS, NodeFilter, PreFilterRejected, Reason
from edgekube.server.scheduler.node_info import NodeInfo, PodInfo, Snapshot, Storage

UNBOUND = "pod has unbound immediate PersistentVolumeClaims"
NODE_CONFLICT = ("node(s) didn't match PersistentVolume's node affinity",)
NO_MATCHING_VOLUME = (Reason("node(s) didn't find available persistent volumes to bind", "ClaimUnbound"),)
MISSING = ("node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)",)
EXCLUSIVE = Reason(
    "node has pod using PersistentVolumeClaim with the same name and ReadWriteOncePod access mode",
    "ClaimInUse",
)
ZONE = (Reason("node(s) had no available volume zone", "VolumeNodeConflict"),)
ZONES = (
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
)
Claims = tuple[rules.Claim, ...]


@dataclass(frozen=True, slots=True)
class VolumeBindings:
    """The volumes to bind and the claims to provision before a pod is bound to its node."""

    volumes: tuple[tuple[rules.Volume, rules.Claim], ...] = ()
    provision: Claims = ()

    def __bool__(self) -> bool:
        return bool(self.volumes or self.provision)


def volume_binding(pod: PodInfo, snapshot: Snapshot) -> NodeFilter | PreFilterRejected | None:
    """Accept only nodes where each of the pod's PersistentVolumeClaims is bound or can be bound.

    This is kube-scheduler's VolumeBinding plugin.
    """
    found = _claims(pod, snapshot.storage)
    if isinstance(found, PreFilterRejected):
        return found
    if not found:
        return None
    storage = snapshot.storage
    if any(
        not rules.is_fully_bound(claim) and not rules.waits_for_first_consumer(claim, storage.classes)
        for claim in found
    ):
        return PreFilterRejected(UNBOUND, "ClaimUnbound")
    ready = [claim for claim in found if rules.is_fully_bound(claim)]
    waiting = tuple(claim for claim in found if not rules.is_fully_bound(claim))

    def check(node: NodeInfo) -> Sequence[str]:
        for claim in ready:
            volume = storage.volumes.get(claim.spec.volume_name)
            if volume is None:
                return MISSING
            if not rules.is_usable_on_node(volume, node.name, node.labels):
                return NODE_CONFLICT
        return (
            FITS
            if not waiting or find_volume_bindings(waiting, node, storage) is not None
            else NO_MATCHING_VOLUME
        )

    return check


def find_volume_bindings(waiting: Claims, node: NodeInfo, storage: Storage) -> VolumeBindings | None:
    """Find an existing volume or a provisioner for each unbound claim.

    Args:
        waiting: The unbound claims, which are waiting for their first consumer.
        node: The node on which the volumes must be usable.
        storage: The cached volumes and storage classes.

    Returns:
        The bindings, or None if some claim cannot be satisfied on this node.
    """
    matched: list[tuple[rules.Volume, rules.Claim]] = []
    provision: list[rules.Claim] = []
    # Match the smallest claims first, so that no claim takes a larger volume than it needs.
    for claim in sorted(waiting, key=rules.requested_bytes):
        chosen = claim.metadata.annotations.get(rules.SELECTED_NODE)
        if chosen and chosen != node.name:
            return None
        taken = [volume.metadata.name for volume, _ in matched]
        volume = None
        if not chosen:
            volume = rules.find_matching_volume(
                claim, storage.volumes.values(), node=(node.name, node.labels), taken=taken
            )
        if volume is not None:
            matched.append((volume, claim))
        elif rules.can_provision(storage.classes.get(rules.storage_class_name(claim)), node.labels):
            provision.append(claim)
        else:
            return None
    return VolumeBindings(tuple(matched), tuple(provision))


def bindings_for_node(pod: PodInfo, node: NodeInfo, storage: Storage) -> VolumeBindings | None:
    """Find the volume bindings that a pod needs in order to run on a node.

    Args:
        pod: The pod whose unbound claims are matched.
        node: The node on which the volumes must be usable.
        storage: The cached claims, volumes and storage classes.

    Returns:
        The bindings, or None if some claim cannot be satisfied on this node.
    """
    found = _claims(pod, storage)
    if isinstance(found, PreFilterRejected):
        return None
    return find_volume_bindings(
        tuple(claim for claim in found if not rules.is_fully_bound(claim)), node, storage
    )


def are_claims_bound(pod: PodInfo, storage: Storage) -> bool:
    """Return True if all PersistentVolumeClaims of a pod are bound."""
    found = _claims(pod, storage)
    return not isinstance(found, PreFilterRejected) and all(map(rules.is_fully_bound, found))


def volume_restrictions(pod: PodInfo, snapshot: Snapshot) -> NodeFilter | None:
    """Reject all nodes while another pod uses one of this pod's ReadWriteOncePod claims.

    This is kube-scheduler's VolumeRestrictions plugin.
    """
    storage = snapshot.storage
    keys = {
        key
        for key, _ in pod_claims(pod.pod)
        if (claim := storage.claims.get(key)) is not None and "ReadWriteOncePod" in claim.spec.access_modes
    }
    if not keys:
        return None
    users = {
        node.name
        for node in snapshot.nodes
        for key in keys
        if _uses(node, {key}) and _can_reach(node, storage.claims[key], storage=storage)
    }
    # The node itself is checked again, because a preemption may have removed its pod.
    return lambda node: (EXCLUSIVE,) if users - {node.name} or _uses(node, keys) else FITS


def _can_reach(node: NodeInfo, claim: rules.Claim, *, storage: Storage) -> bool:
    """Return whether a node can use a claim's volume. A failover can leave a pod on a node that cannot."""
    volume = storage.volumes.get(claim.spec.volume_name)
    return volume is None or rules.is_usable_on_node(volume, node.name, node.labels)


def volume_zone(pod: PodInfo, snapshot: Snapshot) -> NodeFilter | None:
    """Accept only nodes in the zone of the pod's bound volumes (VolumeZone)."""
    found = _claims(pod, snapshot.storage)
    if isinstance(found, PreFilterRejected):
        return None
    required: list[tuple[str, frozenset[str]]] = []
    for claim in found:
        volume = snapshot.storage.volumes.get(claim.spec.volume_name)
        labels: Mapping[str, str] = volume.metadata.labels if volume is not None else {}
        required += [(key, frozenset(labels[key].split("__"))) for key in ZONES if key in labels]
    if not required:
        return None

    def check(node: NodeInfo) -> Sequence[str]:
        # A node without any zone label is accepted for volumes in every zone.
        if not any(key in node.labels for key in ZONES):
            return FITS
        return FITS if all(node.labels.get(key) in values for key, values in required) else ZONE

    return check


def _claims(pod: PodInfo, storage: Storage) -> Claims | PreFilterRejected:
    found: list[rules.Claim] = []
    for key, ephemeral in pod_claims(pod.pod):
        claim = storage.claims.get(key)
        if claim is None:
            if ephemeral:
                reason = (
                    "waiting for ephemeral volume controller to create the persistentvolumeclaim "
                    f'"{key.name}"'
                )
                return PreFilterRejected(reason)
            return PreFilterRejected(f'persistentvolumeclaim "{key.name}" not found')
        if claim.metadata.deletion_timestamp:
            return PreFilterRejected(f'persistentvolumeclaim "{key.name}" is being deleted')
        if claim.status is not None and claim.status.phase == "Lost":
            return PreFilterRejected(
                f'persistentvolumeclaim "{key.name}" bound to non-existent '
                f'persistentvolume "{claim.spec.volume_name}"'
            )
        if ephemeral and not rules.is_owned_by_pod(claim, pod.pod):
            return PreFilterRejected(f"PVC {key} was not created for pod {pod.key} (pod is not owner)")
        found.append(claim)
    return tuple(found)


def _uses(node: NodeInfo, keys: AbstractSet[Key]) -> bool:
    return any(key in keys for other in node.pods.values() for key, _ in pod_claims(other.pod))
