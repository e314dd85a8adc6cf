"""Creates and deletes cloud disks for claims that use the cloud.edgekube.io provisioner.

It does the work of CSI's external-provisioner. A disk costs money, so it must never be leaked. A finalizer
tracks it at all times, first on the claim and then on the PersistentVolume.
"""

from edgekube.api.helpers import persistent_volumes as rules
from edgekube.api.helpers.csi import CLOUD_DRIVER
from edgekube.api.helpers.persistent_volumes import PROVISIONED_BY, Claim, Volume
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import storage_v1 as storage
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, meta_v1, storage_v1
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter, finalizer_patch, metadata_patch
from edgekube.server.cloud.base import CloudError, CloudVolume, VolumeProvider, VolumeRequest
from edgekube.server.controllers.cloud.cloud_nodes import LABELS
from edgekube.server.controllers.cloud.load_balancers import IdleReconciler
from edgekube.server.controllers.cloud.plan import VOLUME_FINALIZER
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.volumes.local_path_provisioner import MODES
from edgekube.server.controllers.volumes.plan import PROVISIONER

ZONE = LABELS["zone"]
FS_TYPE = "csi.storage.k8s.io/fstype"
RETRY_SECONDS = 15.0


def volume_request(claim: Claim, storage_class: storage_v1.StorageClass, *, zone: str) -> VolumeRequest:
    """Return the request for the cloud disk that a claim needs.

    Args:
        claim: The PersistentVolumeClaim.
        storage_class: The claim's StorageClass.
        zone: The availability zone to create the disk in.

    Raises:
        CloudError: The claim has an access mode or a field that a cloud disk does not support.
    """
    if set(claim.spec.access_modes) - MODES:
        raise CloudError(
            "spec.accessModes: a cloud disk can be attached to only one node at a time. Use ReadWriteOnce"
        )
    if claim.spec.data_source or claim.spec.data_source_ref:
        raise CloudError("spec.dataSource: snapshots and clones are not supported")
    if (selector := claim.spec.selector) and (selector.match_labels or selector.match_expressions):
        raise CloudError(
            "spec.selector matches no existing volume. To get a new disk, create the claim without it"
        )
    if claim.spec.volume_attributes_class_name:
        raise CloudError("spec.volumeAttributesClassName is not supported. Create the claim without it")
    parameters = {name: value for name, value in storage_class.parameters.items() if name != FS_TYPE}
    return VolumeRequest(
        name=_volume_name(claim),
        gibibytes=-(-rules.requested_bytes(claim) >> 30),
        zone=zone,
        parameters=parameters,
    )


def new_volume(claim: Claim, storage_class: storage_v1.StorageClass, *, disk: CloudVolume) -> Volume:
    """Return the PersistentVolume that represents a cloud disk, reserved for the given claim."""
    in_zone = core_v1.NodeSelectorRequirement(key=ZONE, operator="In", values=(disk.zone,))
    selector = core_v1.NodeSelector(
        node_selector_terms=(core_v1.NodeSelectorTerm(match_expressions=(in_zone,)),)
    )
    return Volume(
        metadata=meta_v1.ObjectMeta(
            name=_volume_name(claim),
            annotations={PROVISIONED_BY: CLOUD_DRIVER},
            finalizers=(VOLUME_FINALIZER,),
        ),
        spec=core_v1.PersistentVolumeSpec(
            capacity={"storage": f"{disk.gibibytes}Gi"},
            access_modes=claim.spec.access_modes,
            volume_mode=claim.spec.volume_mode,
            persistent_volume_reclaim_policy=storage_class.reclaim_policy or "Delete",
            storage_class_name=storage_class.metadata.name,
            mount_options=storage_class.mount_options,
            claim_ref=rules.claim_reference(claim),
            node_affinity=core_v1.VolumeNodeAffinity(required=selector),
            csi=core_v1.CSIPersistentVolumeSource(
                driver=CLOUD_DRIVER, volume_handle=disk.id, fs_type=storage_class.parameters.get(FS_TYPE, "")
            ),
        ),
    )


class CloudProvisioner:
    """Creates cloud disks for PersistentVolumeClaims and deletes them with their PersistentVolumes.

    A work queue key with a namespace identifies a claim. A key without one identifies a volume.
    """

    def __init__(self, context: ControllerContext, disks: VolumeProvider) -> None:
        of = context.informers.of
        self.claims = of(core.PERSISTENT_VOLUME_CLAIMS)
        self.volumes = of(core.PERSISTENT_VOLUMES)
        self.nodes = of(core.NODES)
        self.classes = of(storage.STORAGE_CLASSES)
        self._disks = disks
        self._claim_writer = ObjectWriter(context.client, self.claims)
        self._volume_writer = ObjectWriter(context.client, self.volumes)
        self._events = context.events.recorder(CLOUD_DRIVER)

    async def reconcile(self, key: Key) -> float | None:
        """Create the cloud disk for one PVC, or delete the cloud disk of one PersistentVolume."""
        obj = self.claims.get(key) if key.namespace else self.volumes.get(key)
        if obj is None:
            return None
        try:
            await (self._reconcile_claim(obj) if isinstance(obj, Claim) else self._reclaim(obj))
        except CloudError as error:
            self._events.warning(
                obj, "ProvisioningFailed" if key.namespace else "VolumeFailedDelete", str(error)
            )
            return RETRY_SECONDS
        return None

    async def _reconcile_claim(self, claim: Claim) -> None:
        """Create a cloud disk for a PersistentVolumeClaim, or remove the claim's finalizer.

        The finalizer is removed once the claim has a volume or is being deleted. If the claim's disk has no
        PersistentVolume and is not in use, the disk is deleted first.
        """
        name = _volume_name(claim)
        has_volume = self.volumes.get(Key("", _volume_name(claim))) is not None
        if not (has_volume or claim.spec.volume_name or claim.metadata.deletion_timestamp):
            await self._provision(claim)
        elif VOLUME_FINALIZER in claim.metadata.finalizers:
            if claim.spec.volume_name != name and not await self._volume_writer.get_live(Key("", name)):
                await self._disks.delete(name)
            await self._claim_writer.patch(
                key_of(claim), finalizer_patch(claim, VOLUME_FINALIZER, present=False)
            )

    async def _provision(self, claim: Claim) -> None:
        storage_class = self.classes.get(Key("", rules.storage_class_name(claim)))
        selected = claim.metadata.annotations.get(rules.SELECTED_NODE, "")
        if (
            storage_class is None
            or storage_class.provisioner != CLOUD_DRIVER
            or (storage_class.volume_binding_mode == "WaitForFirstConsumer" and not selected)
        ):
            return
        zones = {
            node.metadata.labels[ZONE]
            for node in self.nodes
            if node.spec.provider_id
            and ZONE in node.metadata.labels
            and selected in {"", node.metadata.name}
            and rules.can_provision(storage_class, node.metadata.labels)
        }
        if not zones:
            if selected:
                await self._claim_writer.patch(
                    key_of(claim), metadata_patch(claim.metadata.uid, annotations={rules.SELECTED_NODE: None})
                )
            problem = f"{selected} is not a" if selected else "there is no"
            raise CloudError(
                f"{problem} node in the cloud whose zone the StorageClass allows. List the cloud's zones in "
                "the StorageClass's allowedTopologies"
            )
        request = volume_request(claim, storage_class, zone=min(zones))
        if VOLUME_FINALIZER not in claim.metadata.finalizers:
            await self._claim_writer.patch(
                key_of(claim), finalizer_patch(claim, VOLUME_FINALIZER, present=True)
            )
        await self._volume_writer.create(
            new_volume(claim, storage_class, disk=await self._disks.create(request))
        )
        self._events.normal(claim, "ProvisioningSucceeded", f"Successfully provisioned volume {request.name}")

    async def _reclaim(self, volume: Volume) -> None:
        """Remove a deleted volume's finalizer, first deleting its disk if the reclaim policy is Delete."""
        meta = volume.metadata
        spec = volume.spec
        # A volume that is deleted before its claim keeps its disk until the claim is gone (KEP-2644).
        if (
            not meta.deletion_timestamp
            or VOLUME_FINALIZER not in meta.finalizers
            or (volume.status and volume.status.phase == "Bound")
        ):
            return
        if spec.csi and spec.persistent_volume_reclaim_policy == "Delete":
            await self._disks.delete(spec.csi.volume_handle)
        await self._volume_writer.patch(
            key_of(volume), finalizer_patch(volume, VOLUME_FINALIZER, present=False)
        )


def _is_cloud_claim(claim: Claim) -> bool:
    meta = claim.metadata
    return meta.annotations.get(PROVISIONER) == CLOUD_DRIVER or VOLUME_FINALIZER in meta.finalizers


def _volume_name(claim: Claim) -> str:
    return f"pvc-{claim.metadata.uid}"


def build(context: ControllerContext) -> Controller[Key]:
    """Create the cloud volume provisioner. It does nothing if the provider does not support volumes."""
    cloud = context.options.cloud
    if cloud is None or cloud.volumes is None:
        return Controller("cloud-provisioner", IdleReconciler())
    reconciler = CloudProvisioner(context, cloud.volumes)
    controller = Controller("cloud-provisioner", reconciler)
    controller.watch(reconciler.claims, lambda claim: [key_of(claim)] if _is_cloud_claim(claim) else [])
    controller.watch(reconciler.volumes, lambda volume: [key_of(volume)])
    controller.wait_for(reconciler.nodes)
    controller.wait_for(reconciler.classes)
    return controller
