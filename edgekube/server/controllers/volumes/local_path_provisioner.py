"""Provisions a directory on a node's disk for each claim, like the local-path provisioner of k3s.

The node creates the directory when the first pod starts, and removes it when the volume is released. A
finalizer keeps the PersistentVolume until then. As on k3s, the volume's type is `local`, because backup tools
such as Velero skip hostPath volumes.
"""

from collections.abc import Iterable

import msgspec

from edgekube.api.edge.local_volumes import outlives_claim, primary_of
from edgekube.api.edge.volume_inventories import HeldData
from edgekube.api.edge.volume_settings import PARAMETERS, PATH_PARAMETERS, PROVISIONERS, invalid_parameters
from edgekube.api.helpers import persistent_volumes as rules
from edgekube.api.helpers.node_labels import HOSTNAME
from edgekube.api.helpers.persistent_volumes import PROVISIONED_BY, Claim, Volume
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import storage_v1 as storage
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, meta_v1, storage_v1
from edgekube.client.control.index import Index
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.volumes.inventories import DiskReports, Inventories
from edgekube.server.controllers.volumes.plan import PROVISIONER

NAME = "edgekube.io/local-path"
FINALIZER = "edgekube.io/local-path"
STORAGE_PATH = "edgekube.io/storage-path"
"""The Node annotation that sets the parent directory of the node's local-path volumes."""
CREATE_ON_NODE = "edgekube.io/create-on-node"
"""The annotation that a new PersistentVolume has until its LocalVolume exists. Its value is a node name.

Only such a volume starts with an empty directory. Any other volume must already have data.
"""
RESTORE_FROM = "edgekube.io/restore-from"
"""With this annotation, a new PersistentVolume starts with a backup instead. Its value is VOLUME/ID."""
DEFAULT_PATH = "/var/lib/edgekube/storage"
RECHECK_SECONDS = 2.0
MODES = frozenset({"ReadWriteOnce", "ReadWriteOncePod"})


def storage_directory(storage_class: storage_v1.StorageClass | None, node: core_v1.Node) -> str:
    """Return the parent directory of a StorageClass's volumes on a node."""
    parameters = storage_class.parameters if storage_class else {}
    roots = filter(None, map(parameters.get, PATH_PARAMETERS))
    return next(roots, node.metadata.annotations.get(STORAGE_PATH, DEFAULT_PATH))


def host_affinity(node: core_v1.Node) -> core_v1.VolumeNodeAffinity:
    """Return the node affinity of a volume on a node's disk."""
    host = node.metadata.labels.get(HOSTNAME, node.metadata.name)
    requirement = core_v1.NodeSelectorRequirement(key=HOSTNAME, operator="In", values=(host,))
    term = core_v1.NodeSelectorTerm(match_expressions=(requirement,))
    return core_v1.VolumeNodeAffinity(required=core_v1.NodeSelector(node_selector_terms=(term,)))


def new_volume(claim: Claim, storage_class: storage_v1.StorageClass, node: core_v1.Node) -> Volume:
    """Build the PersistentVolume that provides a claim with a directory on a node.

    Args:
        claim: The PersistentVolumeClaim.
        storage_class: The claim's StorageClass. Its parameters can override the node's storage directory.
        node: The node that the scheduler selected.
    """
    name = f"pvc-{claim.metadata.uid}"
    root = storage_directory(storage_class, node)
    path = f"{root.rstrip('/')}/{name}_{claim.metadata.namespace}_{claim.metadata.name}"
    return Volume(
        metadata=meta_v1.ObjectMeta(
            name=name,
            annotations={PROVISIONED_BY: NAME, CREATE_ON_NODE: node.metadata.name},
            finalizers=(FINALIZER,),
        ),
        spec=core_v1.PersistentVolumeSpec(
            capacity={
                "storage": (claim.spec.resources.requests if claim.spec.resources else {}).get("storage", "0")
            },
            access_modes=claim.spec.access_modes,
            persistent_volume_reclaim_policy=storage_class.reclaim_policy or "Delete",
            storage_class_name=storage_class.metadata.name,
            volume_mode="Filesystem",
            claim_ref=rules.claim_reference(claim),
            local=core_v1.LocalVolumeSource(path=path),
            node_affinity=host_affinity(node),
        ),
    )


def with_existing_data(new: Volume, data: HeldData) -> Volume:
    """Return a new PersistentVolume that uses data on its node, and never starts empty."""
    meta = msgspec.structs.replace(new.metadata, name=data.volume, annotations={PROVISIONED_BY: NAME})
    spec = msgspec.structs.replace(new.spec, local=core_v1.LocalVolumeSource(path=data.path))
    return Volume(metadata=meta, spec=spec)


def earlier_data_refusal(disks: DiskReports, node: str) -> str:
    """Return why a claim must not start empty on a node after a restore of the server, or "" if it may."""
    if disks.selected:
        return ""
    if disks.forgotten:
        holder, data = disks.forgotten[0]
        claim = f"{data.claim.name} -n {data.claim.namespace}"
        return (
            f"node {holder} reports data of an earlier claim with this name. Use it with `edgekube volume "
            f"use-data {claim} --node {holder}`, or start empty with "
            f"`edgekube backup remove --prune {data.volume} --only unclaimed`"
        )
    if holder := min(disks.unknown, default=""):
        return (
            f"node {holder} may have earlier data of this claim, and has not reported since the server was "
            f"restored. Bring it back. If it is lost, start empty with `edgekube node remove {holder}`"
        )
    return (
        f"node {node} has not reported its data since the server was restored"
        if node in disks.awaited
        else ""
    )


def unsupported_reason(claim: Claim) -> str:
    """Return why a local-path volume cannot satisfy a PVC, or "" if it can."""
    if claim.spec.volume_mode == "Block":
        return "volumeMode Block is not supported, because a local-path volume is a directory"
    if rules.has_data_source(claim):
        return (
            "spec.dataSource and spec.dataSourceRef are not supported, because a local-path volume starts "
            "empty. Create the claim without them, and fill it with `edgekube backup restore`"
        )
    if (selector := claim.spec.selector) and (selector.match_labels or selector.match_expressions):
        return "spec.selector matches no existing volume. To get a new volume, create the claim without it"
    if claim.spec.volume_attributes_class_name:
        return "spec.volumeAttributesClassName requires a CSI driver. Create the claim without it"
    others = sorted(set(claim.spec.access_modes) - MODES)
    return (
        (f"a local-path volume cannot be shared between nodes; unsupported access modes: {', '.join(others)}")
        if others
        else ""
    )


def settings_refusal(storage_class: storage_v1.StorageClass) -> str:
    """Return why the provisioner cannot follow the settings of a StorageClass, or "" if it can."""
    subject = f'StorageClass "{storage_class.metadata.name}"'
    if mistake := next(invalid_parameters(storage_class.parameters), ""):
        return f"{subject}: {mistake}"
    if storage_class.mount_options:
        return f"{subject}: mountOptions do not apply to a directory. Remove them, and set them for the disk"
    return ""


def _class_refusal(storage_class: storage_v1.StorageClass, node: core_v1.Node) -> str:
    """Return why a StorageClass does not allow a local-path volume on a node, or "" if it does.

    This check is needed because users can set a claim's provisioner and selected-node annotations. Without
    it, they could bypass the StorageClass's provisioner and `allowedTopologies`.
    """
    if storage_class.provisioner in PROVISIONERS and rules.can_provision(storage_class, node.metadata.labels):
        return settings_refusal(storage_class)
    return (
        f'StorageClass "{storage_class.metadata.name}" does not allow a local-path volume on node '
        f'"{node.metadata.name}"'
    )


class LocalPathProvisioner:
    """Creates local-path volumes for claims, and releases the volumes of deleted nodes."""

    def __init__(self, context: ControllerContext) -> None:
        self.claims = context.informers.of(core.PERSISTENT_VOLUME_CLAIMS)
        self.volumes = context.informers.of(core.PERSISTENT_VOLUMES)
        self.nodes = context.informers.of(core.NODES)
        self.classes = context.informers.of(storage.STORAGE_CLASSES)
        self.local_volumes = context.informers.of(LOCAL_VOLUMES)
        self.inventories = Inventories(context)
        self._volumes_by_claim = Index(
            self.volumes, lambda each: [each.spec.claim_ref.uid] if each.spec.claim_ref else []
        )
        self._writer = ObjectWriter(context.client, self.claims)
        self._volume_writer = ObjectWriter(context.client, self.volumes)
        self._events = context.events.recorder(NAME)
        self._is_enabled = context.options.local_storage

    async def reconcile(self, key: Key) -> float | None:
        """Provision a PersistentVolumeClaim, or add or remove the finalizer of a PersistentVolume.

        A key with a namespace identifies a claim. A key without a namespace identifies a volume.
        """
        if not key.namespace:
            await self._update_finalizer(key)
        elif self._is_enabled:
            disks = self.inventories.about("", key)
            if disks.is_collecting:
                return RECHECK_SECONDS
            await self._provision(key, disks)
        return None

    async def _provision(self, key: Key, disks: DiskReports) -> None:
        claim = self.claims.get(key)
        if claim is None or not _needs_local_path_volume(claim) or claim.metadata.deletion_timestamp:
            return
        storage_class = self.classes.get(Key("", rules.storage_class_name(claim)))
        name = claim.metadata.annotations.get(rules.SELECTED_NODE, "")
        if storage_class is None or self.volumes.get(Key("", f"pvc-{claim.metadata.uid}")) is not None:
            return
        if self._volumes_by_claim.count(claim.metadata.uid):
            return
        if disks.selected:
            name = disks.selected.node
        if not name:
            if storage_class.volume_binding_mode != rules.WAIT_FOR_FIRST_CONSUMER:
                text = (
                    f'StorageClass "{storage_class.metadata.name}" needs volumeBindingMode: '
                    "WaitForFirstConsumer, because the volume is created on the node of its first pod"
                )
                self._events.warning(claim, "ProvisioningFailed", text)
            return
        node = self.nodes.get(Key("", name))
        if (
            problem := unsupported_reason(claim)
            or earlier_data_refusal(disks, name)
            or (_class_refusal(storage_class, node) if node else f'node "{name}" no longer exists')
        ):
            cause = "AccessModeUnsupported" if set(claim.spec.access_modes) - MODES else ""
            self._events.warning(claim, "ProvisioningFailed", problem, cause=cause)
            if node is None or not rules.can_provision(storage_class, node.metadata.labels):
                await self._clear_selected_node(claim)
            return
        assert node is not None
        await self._create(claim, storage_class, node=node, disks=disks)

    async def _create(
        self, claim: Claim, storage_class: storage_v1.StorageClass, *, node: core_v1.Node, disks: DiskReports
    ) -> None:
        volume = new_volume(claim, storage_class, node)
        if disks.selected:
            volume = with_existing_data(volume, disks.selected.data)
        elif disks.awaited:
            text = (
                f"The volume starts empty. Node {min(disks.awaited)} has not reported since the server was "
                "restored. If it has earlier data of this claim, `edgekube status` lists that when it returns"
            )
            self._events.warning(claim, "EarlierDataUnknown", text)
        volume = await self._volume_writer.create(volume)
        self._events.normal(
            claim, "ProvisioningSucceeded", f"Successfully provisioned volume {volume.metadata.name}"
        )
        if ignored := sorted(storage_class.parameters.keys() - PARAMETERS):
            text = f"These StorageClass parameters are not supported and have no effect: {', '.join(ignored)}"
            self._events.warning(claim, "UnsupportedParameters", text)

    async def _clear_selected_node(self, claim: Claim) -> None:
        """Remove a PVC's selected-node annotation, so that the scheduler selects another node."""
        annotations = {k: v for k, v in claim.metadata.annotations.items() if k != rules.SELECTED_NODE}
        meta = msgspec.structs.replace(claim.metadata, annotations=annotations)
        await self._writer.update(msgspec.structs.replace(claim, metadata=meta))

    async def _update_finalizer(self, key: Key) -> None:
        volume = self.volumes.get(key)
        if volume is None:
            return
        finalizers = volume.metadata.finalizers
        is_needed = self._is_enabled and needs_finalizer(volume, self.nodes)
        self.local_volumes.require_readable(key)
        local_volume = self.local_volumes.get(key)
        is_deleted = rules.is_deleted_and_unbound(volume)
        if local_volume and outlives_claim(local_volume.spec) and not is_deleted:
            # Without the finalizer, no deletion makes the node delete the data.
            is_needed = False
        if is_needed == (FINALIZER in finalizers):
            return
        if self._is_enabled and is_deleted and local_volume and primary_of(local_volume):
            # The LocalVolume must first record which nodes have to delete their data.
            return
        others = tuple(name for name in finalizers if name != FINALIZER)
        finalizers = (*others, FINALIZER) if is_needed else others
        meta = msgspec.structs.replace(volume.metadata, finalizers=finalizers)
        await self._volume_writer.update(msgspec.structs.replace(volume, metadata=meta))


def needs_finalizer(volume: Volume, nodes: Iterable[core_v1.Node]) -> bool:
    """Return whether a volume must have the finalizer while the provisioner is enabled.

    A volume loses the finalizer while the provisioner is disabled, and gets it back afterward. A deleted
    volume keeps it only while a node still has to delete the directory.
    """
    meta = volume.metadata
    if not meta.deletion_timestamp:
        return FINALIZER in meta.finalizers or meta.annotations.get(PROVISIONED_BY) == NAME
    if not rules.is_deleted_and_unbound(volume):
        return FINALIZER in meta.finalizers
    return rules.is_being_reclaimed(volume) and any(
        rules.is_usable_on_node(volume, node.metadata.name, node.metadata.labels) for node in nodes
    )


def _needs_local_path_volume(claim: Claim) -> bool:
    return claim.metadata.annotations.get(PROVISIONER) in PROVISIONERS and not claim.spec.volume_name


def build(context: ControllerContext) -> Controller[Key]:
    """Create the local-path provisioner."""
    reconciler = LocalPathProvisioner(context)
    controller = Controller("local-path-provisioner", reconciler)
    deleted_volumes = Index(reconciler.volumes, lambda v: ["going"] if v.metadata.deletion_timestamp else [])
    controller.watch(
        reconciler.claims, lambda claim: [key_of(claim)] if _needs_local_path_volume(claim) else []
    )
    controller.watch(reconciler.volumes, lambda volume: [key_of(volume)])
    controller.watch(reconciler.nodes, lambda _: [key_of(volume) for volume in deleted_volumes.of("going")])
    unbound = Index(reconciler.claims, lambda claim: [_needs_local_path_volume(claim)])

    def waiting_claims(_changed: object) -> Iterable[Key]:
        return map(key_of, unbound.of(value=True))

    controller.watch(
        reconciler.local_volumes,
        lambda volume: [key_of(volume), *(waiting_claims(volume) if primary_of(volume) is None else ())],
    )
    controller.watch(reconciler.classes, waiting_claims)
    controller.watch(reconciler.inventories.informer, waiting_claims)
    return controller
