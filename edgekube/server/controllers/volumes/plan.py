"""Decides how to bind claims and reclaim volumes (pkg/controller/volume/persistentvolume).

The functions in this module do no I/O.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import msgspec

from edgekube.api.helpers import persistent_volumes as rules
from edgekube.api.helpers.csi import CLOUD_DRIVER
from edgekube.api.helpers.persistent_volumes import PROVISIONED_BY, Claim, Volume
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.helpers.pod_references import pod_claims
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1, storage_v1
from edgekube.client.control.events import NORMAL, WARNING, EventToRecord

PROVISIONER = "volume.kubernetes.io/storage-provisioner"


@dataclass(frozen=True, slots=True, kw_only=True)
class ClaimPlan:
    """The next step for a PersistentVolumeClaim, and the event to record about it."""

    bind: Volume | None = None
    """The volume to bind the claim to, if there is one."""
    provisioner: str = ""
    """The provisioner that must create a volume for the claim, or "" for none."""
    lost: bool = False
    """Whether the claim's volume was deleted or belongs to another claim."""
    event: EventToRecord | None = None


def plan_claim(
    claim: Claim, volumes: Mapping[str, Volume], classes: Mapping[str, storage_v1.StorageClass]
) -> ClaimPlan:
    """Decide whether a claim must be bound, provisioned or marked as Lost, or must wait.

    Args:
        claim: The PersistentVolumeClaim.
        volumes: All PersistentVolumes, by name.
        classes: All StorageClasses, by name.
    """
    if _names_volume_of_other_class(claim, volumes):
        text = f'Cannot bind to requested volume "{claim.spec.volume_name}": storageClassName does not match'
        return ClaimPlan(event=EventToRecord(WARNING, "VolumeMismatch", text))
    if rules.is_fully_bound(claim):
        return _plan_bound_claim(claim, volumes)
    if claim.spec.volume_name:
        volume = volumes.get(claim.spec.volume_name)
        if volume is not None and volume.spec.claim_ref is None and (reason := rules.mismatch(volume, claim)):
            text = f'Cannot bind to requested volume "{claim.spec.volume_name}": {reason}'
            return ClaimPlan(event=EventToRecord(WARNING, "VolumeMismatch", text))
        free = volume is not None and (
            volume.spec.claim_ref is None or rules.is_bound_to_claim(volume, claim)
        )
        return ClaimPlan(bind=volume if free else None)
    selected = claim.metadata.annotations.get(rules.SELECTED_NODE, "")
    waiting = rules.waits_for_first_consumer(claim, classes) and not selected
    if selected or waiting:
        # Consider only volumes that are reserved for this claim. The scheduler chooses among the others.
        volume = next(
            (v for v in volumes.values() if v.spec.claim_ref and rules.is_bound_to_claim(v, claim)), None
        )
    else:
        volume = rules.find_matching_volume(claim, volumes.values())
    if volume is not None:
        return ClaimPlan(bind=volume)
    return _plan_unmatched_claim(claim, classes, is_waiting=waiting)


def _plan_unmatched_claim(
    claim: Claim, classes: Mapping[str, storage_v1.StorageClass], *, is_waiting: bool
) -> ClaimPlan:
    storage_class = classes.get(rules.storage_class_name(claim))
    has_provisioner = storage_class is not None and storage_class.provisioner != rules.NO_PROVISIONER
    if rules.has_data_source(claim) and not has_provisioner:
        text = "spec.dataSource and spec.dataSourceRef require an existing StorageClass with a provisioner"
        return ClaimPlan(event=EventToRecord(WARNING, "ProvisioningFailed", text))
    if is_waiting:
        text = "waiting for first consumer to be created before binding"
        return ClaimPlan(event=EventToRecord(NORMAL, "WaitForFirstConsumer", text))
    return _plan_provisioning(claim, classes)


def _names_volume_of_other_class(claim: Claim, volumes: Mapping[str, Volume]) -> bool:
    """Return whether an unbound claim names a free volume that has a different StorageClass.

    Such a binding is refused, because quotas are charged to the claim's class. Whether the claim is bound is
    read only from its status, because users can set its annotations.
    """
    volume = volumes.get(claim.spec.volume_name)
    phase = claim.status.phase if claim.status else ""
    if volume is None or volume.spec.claim_ref is not None or phase == "Bound":
        return False
    return rules.storage_class_name(volume) != rules.storage_class_name(claim)


def _plan_bound_claim(claim: Claim, volumes: Mapping[str, Volume]) -> ClaimPlan:
    volume = volumes.get(claim.spec.volume_name)
    if volume is None:
        text = "Bound claim has lost its PersistentVolume. Data on the volume is lost!"
        return ClaimPlan(lost=True, event=EventToRecord(WARNING, "ClaimLost", text))
    ref = volume.spec.claim_ref
    if ref is None or rules.is_bound_to_claim(volume, claim):
        return ClaimPlan(bind=volume)
    text = "Two claims are bound to the same volume, this one is bound incorrectly"
    return ClaimPlan(lost=True, event=EventToRecord(WARNING, "ClaimMisbound", text))


def _plan_provisioning(claim: Claim, classes: Mapping[str, storage_v1.StorageClass]) -> ClaimPlan:
    name = rules.storage_class_name(claim)
    if not name:
        text = "no persistent volumes available for this claim and no storage class is set"
        return ClaimPlan(event=EventToRecord(NORMAL, "FailedBinding", text))
    storage_class = classes.get(name)
    if storage_class is None:
        text = f'storageclass.storage.k8s.io "{name}" not found'
        return ClaimPlan(event=EventToRecord(WARNING, "ProvisioningFailed", text))
    if storage_class.provisioner == rules.NO_PROVISIONER:
        text = "no persistent volumes available for this claim and the storage class has no provisioner"
        return ClaimPlan(event=EventToRecord(NORMAL, "FailedBinding", text))
    text = (
        "Waiting for a volume to be created either by the external provisioner "
        f"'{storage_class.provisioner}' or manually by the system administrator. If volume "
        "creation is delayed, please verify that the provisioner is running and correctly "
        "registered."
    )
    return ClaimPlan(
        provisioner=storage_class.provisioner, event=EventToRecord(NORMAL, "ExternalProvisioning", text)
    )


def with_claim_ref(volume: Volume, claim: Claim) -> Volume:
    """Return a copy of a volume with its `claimRef` set to the claim."""
    ref = volume.spec.claim_ref
    if ref is not None and ref.uid == claim.metadata.uid:
        return volume
    annotations = volume.metadata.annotations
    if ref is None:
        annotations = {**annotations, rules.BOUND_BY_CONTROLLER: "yes"}
    return msgspec.structs.replace(
        volume,
        metadata=msgspec.structs.replace(volume.metadata, annotations=annotations),
        spec=msgspec.structs.replace(volume.spec, claim_ref=rules.claim_reference(claim)),
    )


def with_volume(claim: Claim, volume: Volume) -> Claim:
    """Return a copy of a PersistentVolumeClaim that is bound to the given PersistentVolume."""
    annotations = dict(claim.metadata.annotations)
    if not claim.spec.volume_name:
        annotations[rules.BOUND_BY_CONTROLLER] = "yes"
    annotations[rules.BIND_COMPLETED] = "yes"
    return msgspec.structs.replace(
        claim,
        metadata=msgspec.structs.replace(claim.metadata, annotations=annotations),
        spec=msgspec.structs.replace(claim.spec, volume_name=volume.metadata.name),
    )


def bound_claim_status(claim: Claim, volume: Volume) -> core_v1.PersistentVolumeClaimStatus:
    """Return the status of a bound claim."""
    old = claim.status or core_v1.PersistentVolumeClaimStatus()
    if old.phase != "Bound":
        # Set the class only when binding. After that, the CSI driver's resizer maintains this field.
        old = msgspec.structs.replace(
            old, current_volume_attributes_class_name=volume.spec.volume_attributes_class_name or ""
        )
    return msgspec.structs.replace(
        old,
        phase="Bound",
        access_modes=volume.spec.access_modes,
        capacity=old.capacity or volume.spec.capacity,
    )


@dataclass(frozen=True, slots=True)
class VolumePlan:
    """A volume's new phase, and whether to delete the volume or remove its `claimRef`."""

    phase: str
    delete: bool = False
    unbind: bool = False
    message: str = ""


def plan_volume(volume: Volume, claim: Claim | None) -> VolumePlan:
    """Decide a volume's phase and whether to reclaim it.

    Args:
        volume: The PersistentVolume.
        claim: The claim in its `claimRef`, or None if that claim does not exist.
    """
    ref = volume.spec.claim_ref
    if ref is None or not ref.uid:
        return VolumePlan("Available")
    if claim is None:
        return _plan_reclaim(volume)
    if claim.spec.volume_name == volume.metadata.name:
        return VolumePlan("Bound")
    if not claim.spec.volume_name:
        # The claim is not bound yet. ClaimBinder completes the binding.
        return VolumePlan(volume.status.phase if volume.status and volume.status.phase else "Available")
    if PROVISIONED_BY in volume.metadata.annotations:
        return _plan_reclaim(volume)
    return VolumePlan("Available", unbind=rules.BOUND_BY_CONTROLLER in volume.metadata.annotations)


def _plan_reclaim(volume: Volume) -> VolumePlan:
    policy = volume.spec.persistent_volume_reclaim_policy
    if policy == "Recycle":
        return VolumePlan("Failed", message="No recycler plugin found for the volume!")
    # An external provisioner first deletes the data and then the PersistentVolume. It ignores a volume that
    # is already being deleted, so its data would stay forever.
    is_built_in = volume.metadata.annotations.get(PROVISIONED_BY) in {rules.LOCAL_PATH, CLOUD_DRIVER}
    return VolumePlan("Released", delete=policy == "Delete" and is_built_in)


def without_claim_ref(volume: Volume) -> Volume:
    """Return a copy of a volume without its `claimRef`."""
    annotations = {k: v for k, v in volume.metadata.annotations.items() if k != rules.BOUND_BY_CONTROLLER}
    return msgspec.structs.replace(
        volume,
        metadata=msgspec.structs.replace(volume.metadata, annotations=annotations),
        spec=msgspec.structs.replace(volume.spec, claim_ref=None),
    )


def is_claim_in_use(pods: Sequence[core_v1.Pod], claim: Claim) -> bool:
    """Return whether a scheduled pod that has not terminated uses this PersistentVolumeClaim.

    Unscheduled pods are ignored. The scheduler does not place a pod whose claim is being deleted, so such a
    pod cannot start to use the claim.
    """
    return any(
        key == key_of(claim) and (not ephemeral or rules.is_owned_by_pod(claim, pod))
        for pod in pods
        if pod.spec.node_name and (pod.status.phase not in TERMINAL_PHASES or pod.metadata.deletion_timestamp)
        for key, ephemeral in pod_claims(pod)
    )
