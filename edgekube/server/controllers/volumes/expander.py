"""Expands volumes whose claims request more storage (pkg/controller/volume/expand, external-resizer).

A local-path volume is a directory that can use its whole disk. Expanding it only updates the recorded
capacities, which works even while pods use it. The owner expands a static volume, and its claim then
follows. Other volumes must be expanded by their provisioner.
"""

import msgspec

from edgekube.api import quantity
from edgekube.api.helpers import persistent_volumes as rules
from edgekube.api.helpers.persistent_volumes import PROVISIONED_BY, Claim, Volume
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext

STORAGE = "storage"


def requested_expansion(claim: Claim) -> str:
    """Return the size that a bound claim requests if that exceeds its capacity, or else ""."""
    if not rules.is_fully_bound(claim) or claim.status is None or claim.metadata.deletion_timestamp:
        return ""
    requested = (claim.spec.resources.requests if claim.spec.resources else {}).get(STORAGE, "")
    capacity = claim.status.capacity.get(STORAGE, "")
    return (
        requested if requested and capacity and quantity.parse(requested) > quantity.parse(capacity) else ""
    )


def expansion_obstacle(claim: Claim, volume: Volume | None) -> str:
    """Return the reason why a claim of a static volume cannot grow and the remedy, or ""."""
    size = requested_expansion(claim)
    if not size or volume is None or not _is_static(volume) or _has_capacity(volume, size):
        return ""
    return (
        f"The claim requests {size}, but no driver can expand its PersistentVolume {volume.metadata.name}. "
        "Enlarge its disk and its file system, and then raise its spec.capacity.storage."
    )


def _is_local_path(volume: Volume) -> bool:
    return volume.metadata.annotations.get(PROVISIONED_BY) == rules.LOCAL_PATH


def _is_static(volume: Volume) -> bool:
    return bool(volume.spec.local or volume.spec.host_path or volume.spec.nfs) and not _is_local_path(volume)


def _has_capacity(volume: Volume, size: str) -> bool:
    return quantity.parse(volume.spec.capacity.get(STORAGE, "0")) >= quantity.parse(size)


def _claims_of(volume: Volume) -> list[Key]:
    ref = volume.spec.claim_ref
    return [Key(ref.namespace, ref.name)] if ref and _is_static(volume) else []


class ClaimExpander:
    """Handles requests to expand the PersistentVolumeClaims of local-path volumes and static volumes."""

    def __init__(self, context: ControllerContext) -> None:
        self.claims = context.informers.of(core.PERSISTENT_VOLUME_CLAIMS)
        self.volumes = context.informers.of(core.PERSISTENT_VOLUMES)
        self._writer = ObjectWriter(context.client, self.claims)
        self._volume_writer = ObjectWriter(context.client, self.volumes)
        self._expander = context.events.recorder("volume_expand")
        self._resizer = context.events.recorder(f"external-resizer {rules.LOCAL_PATH}")

    async def reconcile(self, key: Key) -> float | None:
        """Expand one PersistentVolumeClaim.

        Its PersistentVolume is expanded first, so the claim's capacity never exceeds the volume's capacity.
        """
        claim = self.claims.get(key)
        size = requested_expansion(claim) if claim is not None else ""
        if claim is None or not size:
            return None
        volume = self.volumes.get(Key("", claim.spec.volume_name))
        if volume is None or not (_is_local_path(volume) or _is_static(volume)):
            text = "waiting for an external controller to expand this PVC"
            self._expander.normal(claim, "ExternalExpanding", text)
            return None
        if obstacle := expansion_obstacle(claim, volume):
            self._expander.warning(claim, "VolumeResizeFailed", obstacle)
            return None
        if _is_static(volume):
            size = volume.spec.capacity[STORAGE]
        await self._grow(volume, size)
        await self._writer.update(rules.with_capacity(claim, size), subresource="status")
        recorder = self._resizer if _is_local_path(volume) else self._expander
        recorder.normal(claim, "VolumeResizeSuccessful", "Resize volume succeeded")
        return None

    async def _grow(self, volume: Volume, size: str) -> None:
        if not _has_capacity(volume, size):
            spec = msgspec.structs.replace(volume.spec, capacity={**volume.spec.capacity, STORAGE: size})
            await self._volume_writer.update(msgspec.structs.replace(volume, spec=spec))


def build(context: ControllerContext) -> Controller[Key]:
    """Create the volume expansion controller."""
    reconciler = ClaimExpander(context)
    controller = Controller("volume-expand", reconciler)
    controller.watch(reconciler.claims, lambda claim: [key_of(claim)] if requested_expansion(claim) else [])
    controller.watch(reconciler.volumes, _claims_of)
    return controller
