"""Creates a VolumeAttachment for each node whose pods use a CSI or iSCSI volume.

This follows Kubernetes' pkg/controller/volume/attachdetach. The driver's external-attacher then attaches the
volume.

An offline node keeps running and may still write to its volumes. They are therefore detached only if the node
gets the taint node.kubernetes.io/out-of-service or its Node is deleted.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from edgekube.api.helpers.conditions import has_condition
from edgekube.api.helpers.csi import attachable, attachment_name, unique_volume_name
from edgekube.api.helpers.persistent_volumes import is_bound_to_claim
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.helpers.pod_references import has_volume_claims, pod_claims
from edgekube.api.helpers.taints import OUT_OF_SERVICE
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import storage_v1 as storage
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1, storage_v1
from edgekube.client.control.index import Index, node_of
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext


class Plan(NamedTuple):
    """The attachment changes for one volume, as lists of node names.

    The volume must be attached to the nodes in `attach` and detached from those in `detach`. The nodes in
    `waiting` need the volume, but must wait until it is detached from another node.
    """

    attach: Sequence[str]
    detach: Sequence[str]
    waiting: Sequence[str]


def plan(desired: set[str], attached: set[str], *, in_use: Collection[str], exclusive: bool) -> Plan:
    """Decide which nodes one volume must be attached to and detached from.

    Args:
        desired: The nodes whose pods need the volume.
        attached: The nodes that have a VolumeAttachment for it.
        in_use: The nodes that may still be using it, from which it must not be detached.
        exclusive: Whether the volume can be attached to only one node at a time.
    """
    missing = sorted(desired - attached)
    limit = (0 if attached else 1) if exclusive else len(missing)
    return Plan(missing[:limit], sorted(attached.difference(desired, in_use)), missing[limit:])


class AttachDetach:
    """Creates and deletes the VolumeAttachments of each PersistentVolume."""

    def __init__(self, context: ControllerContext) -> None:
        of = context.informers.of
        self._volumes = of(core.PERSISTENT_VOLUMES)
        self._claims = of(core.PERSISTENT_VOLUME_CLAIMS)
        self._nodes = of(core.NODES)
        self._drivers = of(storage.CSI_DRIVERS)
        self._all_pods = of(core.PODS)
        self._attachments = attachments = of(storage.VOLUME_ATTACHMENTS)
        pods = context.informers.subset(core.PODS, has_volume_claims)
        self._pods = Index(pods, lambda pod: [key for key, _ in pod_claims(pod)])
        self._by_volume = Index(attachments, _volume_of)
        by_node = Index(attachments, node_of)
        self._writer = ObjectWriter(context.client, attachments)
        self._events = context.events.recorder("attachdetach-controller")
        self.controller: Controller[str] = Controller("attach-detach", self)
        watch = self.controller.watch
        watch(self._volumes, lambda volume: [volume.metadata.name])
        watch(self._claims, lambda claim: [claim.spec.volume_name])
        watch(self._drivers, lambda _driver: [volume.metadata.name for volume in self._volumes])
        watch(attachments, _volume_of)
        watch(
            self._nodes,
            lambda node: [name for each in by_node.of(node.metadata.name) for name in _volume_of(each)],
        )
        watch(
            pods,
            lambda pod: [c.spec.volume_name for key, _ in pod_claims(pod) if (c := self._claims.get(key))],
        )

    async def reconcile(self, name: str) -> None:
        """Create and delete the VolumeAttachments of the named PersistentVolume."""
        volume = self._volumes.get(Key("", name))
        if volume is None or (source := attachable(volume.spec)) is None:
            return
        pods = self._pods_using(volume, source.driver)
        attached = {each.spec.node_name: each for each in self._by_volume.of(name)}
        self._require_known_users(volume, attached)
        planned = plan(
            {pod.spec.node_name for pod in pods},
            set(attached),
            in_use=[node for node in attached if self._is_in_use_on(node, source)],
            exclusive=not any(mode.endswith("Many") for mode in volume.spec.access_modes),
        )
        for node in planned.detach:
            if not attached[node].metadata.deletion_timestamp:
                await self._writer.delete(attached[node])
        for node in planned.attach:
            spec = storage_v1.VolumeAttachmentSpec(
                attacher=source.driver,
                node_name=node,
                source=storage_v1.VolumeAttachmentSource(persistent_volume_name=name),
            )
            meta = meta_v1.ObjectMeta(name=attachment_name(source, node))
            await self._writer.create(storage_v1.VolumeAttachment(metadata=meta, spec=spec))
        for pod in pods:
            if pod.spec.node_name in planned.waiting:
                text = f'Multi-Attach error for volume "{name}": it is exclusively attached to another node'
                self._events.warning(
                    pod,
                    "FailedAttachVolume",
                    f"{text}; if that node is powered off, taint it with {OUT_OF_SERVICE}",
                )

    def _require_known_users(self, volume: core_v1.PersistentVolume, nodes: Collection[str]) -> None:
        """Raise Quarantined if a quarantined object may show that a volume is in use."""
        self._attachments.require_complete()
        for node in nodes:
            self._nodes.require_readable(Key("", node))
        if ref := volume.spec.claim_ref:
            self._claims.require_readable(Key(ref.namespace, ref.name))
            self._all_pods.require_complete(ref.namespace)

    def _pods_using(self, volume: core_v1.PersistentVolume, driver_name: str) -> list[core_v1.Pod]:
        """Return the pods that need the given PersistentVolume to be attached to their node."""
        driver = self._drivers.get(Key("", driver_name))
        ref = volume.spec.claim_ref
        if ref is None or (driver is not None and driver.spec.attach_required is False):
            return []
        claim = self._claims.get(key := Key(ref.namespace, ref.name))
        if claim is None or not is_bound_to_claim(volume, claim):
            return []
        return [
            pod
            for pod in self._pods.of(key)
            if pod.spec.node_name and pod.status.phase not in TERMINAL_PHASES
        ]

    def _is_in_use_on(self, name: str, source: core_v1.CSIPersistentVolumeSource) -> bool:
        """Return whether the named node may still be using a volume.

        An offline node is assumed to be using it.
        """
        node = self._nodes.get(Key("", name))
        if node is None or any(taint.key == OUT_OF_SERVICE for taint in node.spec.taints):
            return False
        is_offline = has_condition(node.status.conditions, "Ready", status="Unknown")
        return (
            is_offline
            or unique_volume_name(source.driver, source.volume_handle) in node.status.volumes_in_use
        )


def _volume_of(attachment: storage_v1.VolumeAttachment) -> Iterable[str]:
    return [attachment.spec.source.persistent_volume_name]


def build(context: ControllerContext) -> Controller[str]:
    """Create the attach/detach controller."""
    return AttachDetach(context).controller
