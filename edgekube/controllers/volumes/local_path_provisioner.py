"""
Local-path provisioner: a directory on the node's disk for each claim, as in k3s.

The directory is created when the first pod starts (hostPath DirectoryOrCreate). When the volume is released,
the node removes the directory; a finalizer keeps the volume until then.
"""

import msgspec

from edgekube.api.helpers import persistent_volumes as rules
from edgekube.api.helpers.node_labels import HOSTNAME
from edgekube.api.helpers.persistent_volumes import Claim, Volume
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import storage_v1 as storage
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, meta_v1, storage_v1
from edgekube.control.index import Index
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter
from edgekube.controllers.context import ControllerContext
from edgekube.controllers.volumes.plan import PROVISIONED_BY, PROVISIONER

NAME = "edgekube.io/local-path"
FINALIZER = "edgekube.io/local-path"
STORAGE_PATH = "edgekube.io/storage-path"
"""Annotation of a Node: the directory for its volumes."""
DEFAULT_PATH = "/var/lib/edgekube/storage"
MODES = frozenset({"ReadWriteOnce", "ReadWriteOncePod"})


def new_volume(claim: Claim, found: storage_v1.StorageClass, node: core_v1.Node) -> Volume:
    """Return the volume for a claim on a node."""
    name = f"pvc-{claim.metadata.uid}"
    root = found.parameters.get("path") or node.metadata.annotations.get(STORAGE_PATH, DEFAULT_PATH)
    path = f"{root.rstrip('/')}/{name}_{claim.metadata.namespace}_{claim.metadata.name}"
    host = node.metadata.labels.get(HOSTNAME, node.metadata.name)
    want = core_v1.NodeSelectorRequirement(key=HOSTNAME, operator="In", values=(host,))
    selector = core_v1.NodeSelector(
        node_selector_terms=(core_v1.NodeSelectorTerm(match_expressions=(want,)),)
    )
    return Volume(
        metadata=meta_v1.ObjectMeta(name=name, annotations={PROVISIONED_BY: NAME}, finalizers=(FINALIZER,)),
        spec=core_v1.PersistentVolumeSpec(
            capacity={
                "storage": (claim.spec.resources.requests if claim.spec.resources else {}).get("storage", "0")
            },
            access_modes=claim.spec.access_modes,
            persistent_volume_reclaim_policy=found.reclaim_policy or "Delete",
            storage_class_name=found.metadata.name,
            volume_mode="Filesystem",
            mount_options=found.mount_options,
            claim_ref=rules.claim_reference(claim),
            host_path=core_v1.HostPathVolumeSource(path=path, type="DirectoryOrCreate"),
            node_affinity=core_v1.VolumeNodeAffinity(required=selector),
        ),
    )


def unsupported_reason(claim: Claim) -> str:
    """Return why a claim cannot be provisioned; "" if it can."""
    if claim.spec.volume_mode == "Block":
        return "a directory is no block device: volumeMode Block is not supported"
    others = sorted(set(claim.spec.access_modes) - MODES)
    return f"a directory of one node cannot be shared by several: {', '.join(others)}" if others else ""


def _class_refusal(found: storage_v1.StorageClass, node: core_v1.Node) -> str:
    """Return why the class allows no volume there: a claim's annotations of provisioner and node may be its user's."""
    if found.provisioner == NAME and rules.can_provision(found, node.metadata.labels):
        return ""
    return f'StorageClass "{found.metadata.name}" allows no directory on node "{node.metadata.name}"'


class LocalPathProvisioner:
    """Creates volumes for claims, and releases those of deleted nodes."""

    def __init__(self, context: ControllerContext) -> None:
        self.claims = context.informers.of(core.PERSISTENT_VOLUME_CLAIMS)
        self.volumes = context.informers.of(core.PERSISTENT_VOLUMES)
        self.nodes = context.informers.of(core.NODES)
        self.classes = context.informers.of(storage.STORAGE_CLASSES)
        self._writer = ObjectWriter(context.client, self.claims)
        self._volume_writer = ObjectWriter(context.client, self.volumes)
        self._events = context.events.recorder(NAME)

    async def reconcile(self, key: Key) -> float | None:
        """Provision a claim (key with namespace), or check a volume (without)."""
        if key.namespace:
            await self._provision(key)
        else:
            await self._release(key)
        return None

    async def _provision(self, key: Key) -> None:
        claim = self.claims.get(key)
        if claim is None or not _ours(claim) or claim.metadata.deletion_timestamp:
            return
        found = self.classes.get(Key("", rules.storage_class_name(claim)))
        name = claim.metadata.annotations.get(rules.SELECTED_NODE, "")
        if found is None or not name or self.volumes.get(Key("", f"pvc-{claim.metadata.uid}")) is not None:
            return
        node = self.nodes.get(Key("", name))
        if why := unsupported_reason(claim) or (
            _class_refusal(found, node) if node else f'node "{name}" is gone'
        ):
            self._events.warning(claim, "ProvisioningFailed", why)
            if node is None or not rules.can_provision(found, node.metadata.labels):
                await self._choose_again(claim)
            return
        assert node is not None
        volume = await self._volume_writer.create(new_volume(claim, found, node))
        self._events.normal(
            claim, "ProvisioningSucceeded", f"Successfully provisioned volume {volume.metadata.name}"
        )

    async def _choose_again(self, claim: Claim) -> None:
        """Remove the selected node from the claim, so that the scheduler selects another."""
        marks = {k: v for k, v in claim.metadata.annotations.items() if k != rules.SELECTED_NODE}
        meta = msgspec.structs.replace(claim.metadata, annotations=marks)
        await self._writer.update(msgspec.structs.replace(claim, metadata=meta))

    async def _release(self, key: Key) -> None:
        """Remove the finalizer of a volume whose node was deleted: its directory is gone with the node."""
        volume = self.volumes.get(key)
        if (
            volume is None
            or not volume.metadata.deletion_timestamp
            or FINALIZER not in volume.metadata.finalizers
        ):
            return
        if any(
            rules.is_usable_on_node(volume, node.metadata.name, node.metadata.labels) for node in self.nodes
        ):
            return
        rest = tuple(name for name in volume.metadata.finalizers if name != FINALIZER)
        meta = msgspec.structs.replace(volume.metadata, finalizers=rest)
        await self._volume_writer.update(msgspec.structs.replace(volume, metadata=meta))


def _ours(claim: Claim) -> bool:
    return claim.metadata.annotations.get(PROVISIONER) == NAME and not claim.spec.volume_name


def build(context: ControllerContext) -> Controller[Key]:
    """Return the controller."""
    logic = LocalPathProvisioner(context)
    controller = Controller("local-path-provisioner", logic)
    going = Index(logic.volumes, lambda v: ["going"] if v.metadata.deletion_timestamp else [])
    controller.watch(logic.claims, lambda claim: [key_of(claim)] if _ours(claim) else [])
    controller.watch(logic.volumes, lambda volume: [key_of(volume)])
    controller.watch(logic.nodes, lambda _: [key_of(volume) for volume in going.of("going")])
    controller.wait_for(logic.classes)
    return controller
