"""Plans of PersistentVolumeClaims and PersistentVolumes (pkg/controller/volume/persistentvolume). Pure."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import msgspec

from edgekube.api.helpers import persistent_volumes as rules
from edgekube.api.helpers.persistent_volumes import Claim, Volume
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.helpers.pod_references import pod_claims
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1, storage_v1
from edgekube.control.events import NORMAL, WARNING, EventToRecord

PROVISIONED_BY = "pv.kubernetes.io/provisioned-by"
PROVISIONER = "volume.kubernetes.io/storage-provisioner"


@dataclass(frozen=True, slots=True, kw_only=True)
class ClaimPlan:
    """The volume to bind the claim to, or its provisioner, or that its volume is lost; and an event."""

    bind: Volume | None = None
    provisioner: str = ""
    lost: bool = False
    event: EventToRecord | None = None


def plan_claim(
    claim: Claim, volumes: Mapping[str, Volume], classes: Mapping[str, storage_v1.StorageClass]
) -> ClaimPlan:
    """Plan for one claim."""
    if _names_volume_of_other_class(claim, volumes):
        text = f'Cannot bind to requested volume "{claim.spec.volume_name}": storageClassName does not match'
        return ClaimPlan(event=EventToRecord(WARNING, "VolumeMismatch", text))
    if rules.is_fully_bound(claim):
        return _bound(claim, volumes)
    if claim.spec.volume_name:
        volume = volumes.get(claim.spec.volume_name)
        free = volume is not None and (
            volume.spec.claim_ref is None or rules.is_bound_to_claim(volume, claim)
        )
        return ClaimPlan(bind=volume if free else None)
    selected = claim.metadata.annotations.get(rules.SELECTED_NODE, "")
    waiting = rules.waits_for_first_consumer(claim, classes) and not selected
    if selected or waiting:
        # Only a volume reserved for the claim: the scheduler chooses among the others.
        volume = next(
            (v for v in volumes.values() if v.spec.claim_ref and rules.is_bound_to_claim(v, claim)), None
        )
    else:
        volume = rules.find_matching_volume(claim, volumes.values())
    if volume is not None:
        return ClaimPlan(bind=volume)
    if waiting:
        return ClaimPlan(
            event=EventToRecord(
                NORMAL, "WaitForFirstConsumer", "waiting for first consumer to be created before binding"
            )
        )
    return _provision(claim, classes)


def _names_volume_of_other_class(claim: Claim, volumes: Mapping[str, Volume]) -> bool:
    """Quotas go by the claim's class. Only its status shows that it was bound: annotations are its user's."""
    volume = volumes.get(claim.spec.volume_name)
    phase = claim.status.phase if claim.status else ""
    if volume is None or volume.spec.claim_ref is not None or phase == "Bound":
        return False
    return rules.storage_class_name(volume) != rules.storage_class_name(claim)


def _bound(claim: Claim, volumes: Mapping[str, Volume]) -> ClaimPlan:
    volume = volumes.get(claim.spec.volume_name)
    if volume is None:
        text = "Bound claim has lost its PersistentVolume. Data on the volume is lost!"
        return ClaimPlan(lost=True, event=EventToRecord(WARNING, "ClaimLost", text))
    ref = volume.spec.claim_ref
    if ref is None or rules.is_bound_to_claim(volume, claim):
        return ClaimPlan(bind=volume)
    text = "Two claims are bound to the same volume, this one is bound incorrectly"
    return ClaimPlan(lost=True, event=EventToRecord(WARNING, "ClaimMisbound", text))


def _provision(claim: Claim, classes: Mapping[str, storage_v1.StorageClass]) -> ClaimPlan:
    name = rules.storage_class_name(claim)
    if not name:
        text = "no persistent volumes available for this claim and no storage class is set"
        return ClaimPlan(event=EventToRecord(NORMAL, "FailedBinding", text))
    found = classes.get(name)
    if found is None:
        text = f'storageclass.storage.k8s.io "{name}" not found'
        return ClaimPlan(event=EventToRecord(WARNING, "ProvisioningFailed", text))
    if found.provisioner == rules.NO_PROVISIONER:
        text = "no persistent volumes available for this claim and the storage class has no provisioner"
        return ClaimPlan(event=EventToRecord(NORMAL, "FailedBinding", text))
    text = (
        "Waiting for a volume to be created either by the external provisioner "
        f"'{found.provisioner}' or manually by the system administrator. If volume creation is delayed, "
        "please verify that the provisioner is running and correctly registered."
    )
    return ClaimPlan(provisioner=found.provisioner, event=EventToRecord(NORMAL, "ExternalProvisioning", text))


def with_claim_ref(volume: Volume, claim: Claim) -> Volume:
    """Return the volume bound to the claim."""
    ref = volume.spec.claim_ref
    if ref is not None and ref.uid == claim.metadata.uid:
        return volume
    marks = volume.metadata.annotations
    if ref is None:
        marks = {**marks, rules.BOUND_BY_CONTROLLER: "yes"}
    return msgspec.structs.replace(
        volume,
        metadata=msgspec.structs.replace(volume.metadata, annotations=marks),
        spec=msgspec.structs.replace(volume.spec, claim_ref=rules.claim_reference(claim)),
    )


def with_volume(claim: Claim, volume: Volume) -> Claim:
    """Return the claim bound to the volume."""
    marks = dict(claim.metadata.annotations)
    if not claim.spec.volume_name:
        marks[rules.BOUND_BY_CONTROLLER] = "yes"
    marks[rules.BIND_COMPLETED] = "yes"
    return msgspec.structs.replace(
        claim,
        metadata=msgspec.structs.replace(claim.metadata, annotations=marks),
        spec=msgspec.structs.replace(claim.spec, volume_name=volume.metadata.name),
    )


def bound_claim_status(claim: Claim, volume: Volume) -> core_v1.PersistentVolumeClaimStatus:
    """Return the status of a bound claim."""
    old = claim.status or core_v1.PersistentVolumeClaimStatus()
    if old.phase != "Bound":
        # From then on it is the driver's resizer that says so.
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
    """The volume's phase, and whether to delete it or to remove its claimRef."""

    phase: str
    delete: bool = False
    unbind: bool = False
    message: str = ""


def plan_volume(volume: Volume, claim: Claim | None) -> VolumePlan:
    """Plan for one volume; `claim` is the one its claimRef names, None if that is gone."""
    ref = volume.spec.claim_ref
    if ref is None or not ref.uid:
        return VolumePlan("Available")
    if claim is None:
        return _reclaimed(volume)
    if claim.spec.volume_name == volume.metadata.name:
        return VolumePlan("Bound")
    if not claim.spec.volume_name:
        # The claim is not bound yet: ClaimBinder does that.
        return VolumePlan(volume.status.phase if volume.status and volume.status.phase else "Available")
    if PROVISIONED_BY in volume.metadata.annotations:
        return _reclaimed(volume)
    return VolumePlan("Available", unbind=rules.BOUND_BY_CONTROLLER in volume.metadata.annotations)


def _reclaimed(volume: Volume) -> VolumePlan:
    policy = volume.spec.persistent_volume_reclaim_policy
    if policy == "Recycle":
        return VolumePlan("Failed", message="No recycler plugin found for the volume!")
    return VolumePlan("Released", delete=policy == "Delete" and PROVISIONED_BY in volume.metadata.annotations)


def without_claim_ref(volume: Volume) -> Volume:
    """Return the volume without a claimRef."""
    marks = {k: v for k, v in volume.metadata.annotations.items() if k != rules.BOUND_BY_CONTROLLER}
    return msgspec.structs.replace(
        volume,
        metadata=msgspec.structs.replace(volume.metadata, annotations=marks),
        spec=msgspec.structs.replace(volume.spec, claim_ref=None),
    )


def is_claim_in_use(pods: Sequence[core_v1.Pod], claim: Claim) -> bool:
    """
    Tell whether a pod on a node, not terminated, uses this very claim.

    A pod without a node does not count: it cannot be scheduled before the claim is gone and made anew.
    """
    return any(
        key == key_of(claim) and (not ephemeral or rules.is_made_for(claim, pod))
        for pod in pods
        if pod.spec.node_name and (pod.status.phase not in TERMINAL_PHASES or pod.metadata.deletion_timestamp)
        for key, ephemeral in pod_claims(pod)
    )
