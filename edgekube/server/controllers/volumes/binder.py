"""Binds PersistentVolumeClaims to PersistentVolumes, and reclaims released volumes."""

import msgspec

from edgekube.api.helpers import persistent_volumes as rules
from edgekube.api.helpers.annotations import STORAGE_CLASS_ANNOTATION
from edgekube.api.helpers.default_classes import DEFAULT_STORAGE_CLASS, newest_default
from edgekube.api.helpers.persistent_volumes import Claim, Volume
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import storage_v1 as storage
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.client.control.index import Index
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.volumes.plan import (
    PROVISIONER,
    bound_claim_status,
    plan_claim,
    plan_volume,
    with_claim_ref,
    with_volume,
    without_claim_ref,
)

RESYNC_SECONDS = 60.0
"""The interval at which the event about an unbound claim is repeated."""


class ClaimBinder:
    """Binds each PersistentVolumeClaim to a volume, or assigns the claim to a provisioner."""

    def __init__(self, context: ControllerContext) -> None:
        self.claims = context.informers.of(core.PERSISTENT_VOLUME_CLAIMS)
        self.volumes = context.informers.of(core.PERSISTENT_VOLUMES)
        self.classes = context.informers.of(storage.STORAGE_CLASSES)
        self._writer = ObjectWriter(context.client, self.claims)
        self._volume_writer = ObjectWriter(context.client, self.volumes)
        self._events = context.events.recorder("persistentvolume-controller")

    async def reconcile(self, key: Key) -> float | None:
        """Bind one PVC to a volume, request a new volume for the PVC, or mark the PVC as Lost."""
        claim = self.claims.get(key)
        if claim is None or (claim.metadata.deletion_timestamp and not rules.is_fully_bound(claim)):
            return None
        self.volumes.require_readable(Key("", claim.spec.volume_name))
        volumes = {volume.metadata.name: volume for volume in self.volumes}
        classes = {found.metadata.name: found for found in self.classes}
        planned = plan_claim(claim, volumes, classes)
        if planned.bind is not None:
            await self._bind(claim, planned.bind)
            return None
        if _lacks_class(claim) and (default := newest_default(self.classes, DEFAULT_STORAGE_CLASS)):
            # The claim was created while there was no default class (KEP-3333).
            await self._writer.patch(key, {"spec": {"storageClassName": default.metadata.name}})
            return None
        if planned.event is not None and not (planned.lost and claim.status and claim.status.phase == "Lost"):
            self._events.record(claim, planned.event)
        if planned.lost:
            await self._writer.update_status(claim, core_v1.PersistentVolumeClaimStatus(phase="Lost"))
            return None
        if planned.provisioner and claim.metadata.annotations.get(PROVISIONER) != planned.provisioner:
            annotations = {**claim.metadata.annotations, PROVISIONER: planned.provisioner}
            meta = msgspec.structs.replace(claim.metadata, annotations=annotations)
            await self._writer.update(msgspec.structs.replace(claim, metadata=meta))
        return RESYNC_SECONDS

    async def _bind(self, claim: Claim, volume: Volume) -> None:
        """Bind a volume and a claim to each other.

        The volume is written first, so that a claim never refers to a volume that belongs to another claim.
        """
        desired = with_claim_ref(volume, claim)
        if desired != volume:
            volume = await self._volume_writer.update(desired)
        if volume.status is None or volume.status.phase != "Bound":
            status = core_v1.PersistentVolumeStatus(phase="Bound")
            volume = await self._volume_writer.update_status(volume, status)
        if not rules.is_fully_bound(claim):
            claim = await self._writer.update(with_volume(claim, volume))
        await self._writer.update_status(claim, bound_claim_status(claim, volume))


def _lacks_class(claim: Claim) -> bool:
    """Return whether an unbound claim names no StorageClass. The name "" explicitly requests no class."""
    return (
        claim.spec.storage_class_name is None
        and not claim.spec.volume_name
        and STORAGE_CLASS_ANNOTATION not in claim.metadata.annotations
    )


class VolumeReclaimer:
    """Updates the phase of each volume, and deletes or releases the volume when its claim is deleted."""

    def __init__(self, context: ControllerContext) -> None:
        self.volumes = context.informers.of(core.PERSISTENT_VOLUMES)
        self.claims = context.informers.of(core.PERSISTENT_VOLUME_CLAIMS)
        self._writer = ObjectWriter(context.client, self.volumes)
        self._claim_writer = ObjectWriter(context.client, self.claims)

    async def reconcile(self, key: Key) -> float | None:
        """Update the `status.phase` of one PersistentVolume."""
        volume = self.volumes.get(key)
        if volume is None:
            return None
        planned = plan_volume(volume, await self._find_claim(volume))
        if planned.unbind:
            volume = await self._writer.update(without_claim_ref(volume))
        old = volume.status or core_v1.PersistentVolumeStatus()
        if (old.phase, old.message) != (planned.phase, planned.message):
            status = core_v1.PersistentVolumeStatus(phase=planned.phase, message=planned.message)
            volume = await self._writer.update_status(volume, status)
        if planned.delete and not volume.metadata.deletion_timestamp:
            await self._writer.delete(volume)
        return None

    async def _find_claim(self, volume: Volume) -> Claim | None:
        """Return a volume's claim, or None if it does not exist.

        A cache miss is confirmed with the API server, because a wrong answer could delete the volume's data.
        """
        ref = volume.spec.claim_ref
        if ref is None or not ref.uid:
            return None
        key = Key(ref.namespace, ref.name)
        found = self.claims.get(key)
        if found is None or found.metadata.uid != ref.uid:
            found = await self._claim_writer.get_live(key)
        return found if found is not None and found.metadata.uid == ref.uid else None


def build_claims(context: ControllerContext) -> Controller[Key]:
    """Create the controller that binds PersistentVolumeClaims."""
    reconciler = ClaimBinder(context)
    controller = Controller("persistentvolumeclaim-binder", reconciler, workers=2)
    waiting = Index(reconciler.claims, lambda claim: [] if rules.is_fully_bound(claim) else ["unbound"])

    def of_volume(volume: Volume) -> list[Key]:
        ref = volume.spec.claim_ref
        return [Key(ref.namespace, ref.name)] if ref else [key_of(claim) for claim in waiting.of("unbound")]

    controller.watch(reconciler.claims, lambda claim: [key_of(claim)])
    controller.watch(reconciler.volumes, of_volume)
    controller.watch(reconciler.classes, lambda _: [key_of(claim) for claim in waiting.of("unbound")])
    return controller


def build_volumes(context: ControllerContext) -> Controller[Key]:
    """Create the controller that updates and reclaims PersistentVolumes."""
    reconciler = VolumeReclaimer(context)
    controller = Controller("persistentvolume-binder", reconciler, workers=2)
    by_claim = Index(
        reconciler.volumes,
        lambda v: [Key(v.spec.claim_ref.namespace, v.spec.claim_ref.name)] if v.spec.claim_ref else [],
    )
    controller.watch(reconciler.volumes, lambda volume: [key_of(volume)])
    controller.watch(
        reconciler.claims, lambda claim: [key_of(volume) for volume in by_claim.of(key_of(claim))]
    )
    return controller
