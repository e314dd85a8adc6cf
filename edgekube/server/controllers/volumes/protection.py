"""Keeps deleted claims and volumes until they are no longer in use (pvc-protection, pv-protection)."""

import msgspec

from edgekube.api.edge.quarantine import quarantined_error
from edgekube.api.helpers.persistent_volumes import Claim
from edgekube.api.helpers.pod_references import has_volume_claims, pod_claims
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.client.control.index import Index
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.volumes.plan import is_claim_in_use

CLAIM_FINALIZER = "kubernetes.io/pvc-protection"
VOLUME_FINALIZER = "kubernetes.io/pv-protection"


class VolumeProtectionReconciler:
    """Removes the protection finalizer of deleted PVCs and PVs once nothing uses them."""

    def __init__(self, context: ControllerContext) -> None:
        self.claims = context.informers.of(core.PERSISTENT_VOLUME_CLAIMS)
        self.volumes = context.informers.of(core.PERSISTENT_VOLUMES)
        self.pods = context.informers.subset(core.PODS, has_volume_claims)
        self._client = context.client
        self._claim_writer = ObjectWriter(context.client, self.claims)
        self._volume_writer = ObjectWriter(context.client, self.volumes)
        self._users = Index(self.pods, lambda pod: [key for key, _ in pod_claims(pod)])

    async def reconcile(self, key: Key) -> float | None:
        """Remove the protection finalizer from one deleted claim or volume that is no longer in use.

        A key with a namespace identifies a PersistentVolumeClaim. A key without a namespace identifies a
        PersistentVolume.
        """
        if key.namespace:
            await self._reconcile_claim(key)
        else:
            await self._reconcile_volume(key)
        return None

    async def _reconcile_claim(self, key: Key) -> None:
        claim = self.claims.get(key)
        if (
            claim is None
            or not claim.metadata.deletion_timestamp
            or is_claim_in_use(self._users.of(key), claim)
        ):
            return
        if CLAIM_FINALIZER in claim.metadata.finalizers:
            # Check with the API server, because the cache may not have a pod that was just scheduled.
            live = await self._client.list(core.PODS, namespace=key.namespace)
            if live.quarantined:
                raise quarantined_error(core.PODS, min(live.quarantined))
            if is_claim_in_use(live.items, claim):
                return
            rest = tuple(name for name in claim.metadata.finalizers if name != CLAIM_FINALIZER)
            meta = msgspec.structs.replace(claim.metadata, finalizers=rest)
            await self._claim_writer.update(msgspec.structs.replace(claim, metadata=meta))

    async def _reconcile_volume(self, key: Key) -> None:
        volume = self.volumes.get(key)
        if volume is None or not volume.metadata.deletion_timestamp:
            return
        bound = volume.status is not None and volume.status.phase == "Bound"
        if VOLUME_FINALIZER in volume.metadata.finalizers and not bound:
            rest = tuple(name for name in volume.metadata.finalizers if name != VOLUME_FINALIZER)
            meta = msgspec.structs.replace(volume.metadata, finalizers=rest)
            await self._volume_writer.update(msgspec.structs.replace(volume, metadata=meta))


def _keys_if_deleted(claim: Claim) -> list[Key]:
    return [key_of(claim)] if claim.metadata.deletion_timestamp else []


def build(context: ControllerContext) -> Controller[Key]:
    """Create the controller that protects claims and volumes while they are in use."""
    reconciler = VolumeProtectionReconciler(context)
    controller = Controller("volume-protection", reconciler)
    controller.watch(reconciler.claims, _keys_if_deleted)
    controller.watch(reconciler.volumes, lambda v: [key_of(v)] if v.metadata.deletion_timestamp else [])
    controller.watch(reconciler.pods, lambda pod: [key for key, _ in pod_claims(pod)])
    return controller
