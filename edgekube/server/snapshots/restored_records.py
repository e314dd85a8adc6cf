"""Change the records of a snapshot, so that the restored server does not act on an outdated view of nodes.

The changes are part of the restored store, so no controller and no node ever receives the unchanged records.

| In the snapshot | What may have happened since | Change |
|---|---|---|
| Any volume | It has moved or failed over, or has new data or standbys. | It gets a review. |
| No volume | It was created. | Each node must report its inventory. |
| A request or a handover | It has ended, and pods have written new data. | It is removed. |
| The role Deleted | The node has received newer data. | The role becomes Retired. |
| The nodes' reports | The data has changed. | They no longer count. |
| A volume that is being deleted | The owner has rescued it. | Its data is kept and listed. |
| A retained volume | It was restored and used. | Its retention loses its limit. |
| Backups that are due for pruning | The retention was extended. | Pruning waits for its schedule. |
| The taint out-of-service | The node runs pods again. | It is removed. |
| The list of host changes | The machines have received or undone changes. | It is removed. |
| A node that lacks host changes | It may have caught up. | It gets an annotation, which `status` reports. |
"""

import logging
import uuid
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from edgekube.api.edge.host_changes import MISSED_ANNOTATION, NAME, NAMESPACE, is_carrier
from edgekube.api.edge.local_volumes import LocalVolume, VolumeNodeStatus, VolumeReview
from edgekube.api.edge.staged_rollouts import rollout_name
from edgekube.api.edge.volume_inventories import VolumeInventory, VolumeInventoryStatus, owned_by
from edgekube.api.helpers.persistent_volumes import Volume, is_bound_to_claim, is_deleted_and_unbound
from edgekube.api.helpers.taints import OUT_OF_SERVICE
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.apps_v1 import DAEMON_SETS
from edgekube.api.kinds.edgekube_rollouts_v1 import STAGED_ROLLOUTS
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES, VOLUME_INVENTORIES
from edgekube.api.resource import AnyResource, Key, Object, Resource, key_of
from edgekube.api.types import core_v1, meta_v1
from edgekube.apiserver.cache.store_keys import path_of, prefix_of
from edgekube.apiserver.store.base import Record
from edgekube.server.controllers.volumes.local_volumes.state import primary_name

log = logging.getLogger(__name__)

T = TypeVar("T", bound=Object)
_Change = tuple[AnyResource, Key, Object | None]
"""The new version of an object, or None to remove it."""


class VolumeObjects:
    """The readable objects of a store that concern volumes."""

    def __init__(self, records: Sequence[Record]) -> None:
        self.nodes = _decoded(records, core.NODES)
        self.namespaces = _decoded(records, core.NAMESPACES)
        self.claims = _decoded(records, core.PERSISTENT_VOLUME_CLAIMS)
        self.persistent = _decoded(records, core.PERSISTENT_VOLUMES)
        self.volumes = _decoded(records, LOCAL_VOLUMES)
        self.inventories = _decoded(records, VOLUME_INVENTORIES)

    def is_deleted(self, key: Key) -> bool:
        """Return whether a LocalVolume remains only until its data is deleted."""
        persistent = self.persistent.get(key)
        if key not in self.volumes or self.volumes[key].spec.retention:
            return False
        return persistent is None or is_deleted_and_unbound(persistent)

    def is_losing_claim(self, volume: Volume) -> bool:
        """Return whether a volume's claim is gone or is being deleted."""
        if (ref := volume.spec.claim_ref) is None or not ref.uid:
            return bool(volume.metadata.deletion_timestamp)
        claim = self.claims.get(Key(ref.namespace, ref.name))
        if claim is None or not is_bound_to_claim(volume, claim):
            return True
        namespace = self.namespaces.get(Key("", ref.namespace))
        return bool(
            claim.metadata.deletion_timestamp or (namespace and namespace.metadata.deletion_timestamp)
        )


def _decoded(records: Iterable[Record], resource: Resource[T]) -> dict[Key, T]:
    prefix = prefix_of(resource)
    found = {}
    for record in records:
        if record.key.startswith(prefix):
            with suppress(msgspec.DecodeError):  # The server quarantines such an object.
                obj = msgspec.json.decode(record.value, type=resource.type)
                if record.key == path_of(resource, key_of(obj)):
                    found[key_of(obj)] = obj
    return found


def mark_restored(
    records: Sequence[Record], *, previous: Sequence[Record] = (), former_server: str = ""
) -> list[Record]:
    """Return the records that a restore writes, in key order. Changed ones get the next higher revisions.

    Args:
        previous: The records of the same cluster that the restore replaces, if they are readable.
        former_server: The node of the server from which this machine takes over, or "".
    """
    snapshot = VolumeObjects(records)
    replaced = VolumeObjects(previous)
    lost = {key for key in snapshot.volumes if snapshot.is_deleted(key) and not replaced.is_deleted(key)}
    changes = (
        *_node_changes(snapshot, replaced, outdated=_outdated_nodes(records, previous)),
        *_volume_changes(snapshot, replaced, lost=lost, former_server=former_server),
        *_inventory_changes(snapshot, replaced, lost=lost),
        *_carrier_changes(records),
    )
    result = {record.key: record for record in records}
    first_revision = max((record.revision for record in records), default=0) + 1
    for revision, (resource, key, obj) in enumerate(changes, first_revision):
        path = path_of(resource, key)
        old = result.pop(path, None)
        if obj is not None:
            result[path] = Record(
                path, _encoded(resource, obj, old=old), revision, old.create_revision if old else revision
            )
    return [result[path] for path in sorted(result)]


def _encoded(resource: AnyResource, obj: Object, *, old: Record | None) -> bytes:
    """Encode an object with its stored managedFields, which the decoded types omit."""
    tree = {"kind": resource.kind, "apiVersion": resource.api_version, **msgspec.to_builtins(obj)}
    if (
        old
        and not old.damage
        and (managed := msgspec.json.decode(old.value)["metadata"].get("managedFields"))
    ):
        tree["metadata"]["managedFields"] = managed
    return msgspec.json.encode(tree)


def _carrier_changes(records: Sequence[Record]) -> Iterator[_Change]:
    """Remove the carrier of host changes, so that a restore changes no machine.

    An old list would undo later changes on all machines at once. The snapshot from before an upgrade would
    also continue that upgrade. The garbage collector deletes the objects that no node receives.
    """
    for key, pod in _decoded(records, core.PODS).items():
        if is_carrier(pod.metadata):
            yield core.PODS, key, None
    for key, daemon_set in _decoded(records, DAEMON_SETS).items():
        if is_carrier(daemon_set.metadata):
            log.warning(
                "The machines keep their versions and settings, but the list of their changes and its pins "
                "are not restored. For offline and new nodes, repeat `edgekube node upgrade` and "
                "`edgekube node config`."
            )
            yield DAEMON_SETS, key, None


def _outdated_nodes(records: Sequence[Record], previous: Sequence[Record]) -> set[str]:
    """Return the nodes that lack a host change, according to the newest store that has their rollout."""
    rollouts = _decoded(records, STAGED_ROLLOUTS) | _decoded(previous, STAGED_ROLLOUTS)
    rollout = rollouts.get(Key(NAMESPACE, rollout_name("DaemonSet", NAME)))
    if rollout is None:
        return set()
    status = rollout.status
    wanted = status.stable_revision if status.phase == "RolledBack" else status.revision
    return {
        node.name
        for node in status.nodes
        if node.state != "Updated" and not (node.has_run and node.fallback_revision == wanted)
    }


def _has_out_of_service_taint(node: core_v1.Node | None) -> bool:
    return node is not None and any(taint.key == OUT_OF_SERVICE for taint in node.spec.taints)


def _node_changes(
    snapshot: VolumeObjects, replaced: VolumeObjects, *, outdated: set[str]
) -> Iterator[_Change]:
    for key, saved in snapshot.nodes.items():
        node = saved
        if _has_out_of_service_taint(node) and not _has_out_of_service_taint(replaced.nodes.get(key)):
            taints = tuple(taint for taint in node.spec.taints if taint.key != OUT_OF_SERVICE)
            node = replace(node, spec=replace(node.spec, taints=taints))
        later = replaced.nodes.get(key)
        if key.name in outdated or (later and MISSED_ANNOTATION in later.metadata.annotations):
            annotations = {**node.metadata.annotations, MISSED_ANNOTATION: "true"}
            node = replace(node, metadata=replace(node.metadata, annotations=annotations))
        if node != saved:
            yield core.NODES, key, node


def _volume_changes(
    snapshot: VolumeObjects, replaced: VolumeObjects, *, lost: set[Key], former_server: str
) -> Iterator[_Change]:
    for key, persistent in snapshot.persistent.items():
        if snapshot.is_losing_claim(persistent) and not replaced.is_deleted(key):
            spec = replace(persistent.spec, persistent_volume_reclaim_policy="Retain")
            yield core.PERSISTENT_VOLUMES, key, replace(persistent, spec=spec)
    for key, volume in snapshot.volumes.items():
        if key in lost:
            yield LOCAL_VOLUMES, key, None
        elif snapshot.is_deleted(key):
            yield LOCAL_VOLUMES, key, replaced.volumes[key]
        else:
            review = replace(_review(volume, replaced), former_server=former_server)
            yield LOCAL_VOLUMES, key, _under_review(volume, review)


def _review(volume: LocalVolume, replaced: VolumeObjects) -> VolumeReview:
    """Return a review that also includes the reviews of earlier restores that have not ended."""
    earlier = [volume.spec.review]
    if later := replaced.volumes.get(key_of(volume)):
        nodes = (each.node for each in later.spec.placements if each.role in {"Primary", "Standby"})
        members = tuple(node for node in nodes if Key("", node) in replaced.nodes)
        earlier += [later.spec.review, VolumeReview(nodes=members, epoch=later.spec.epoch)]
    reviews = list(filter(None, earlier))
    return VolumeReview(
        nodes=tuple(sorted({node for each in reviews for node in each.nodes})),
        epoch=max((each.epoch for each in reviews), default=0),
        is_store_lost=not replaced.nodes or any(each.is_store_lost for each in reviews),
    )


def _under_review(volume: LocalVolume, review: VolumeReview) -> LocalVolume:
    spec = volume.spec
    primary = primary_name(volume)
    has_switched = spec.transition is not None and spec.transition.to_node == primary
    spec = replace(
        spec,
        review=review,
        request=None,
        discard=None,
        retention=spec.retention and replace(spec.retention, hours=None),
        handover="",
        released_promises=(),
        transition=spec.transition if has_switched else None,
        placements=tuple(
            replace(each, role="Retired") if each.role == "Deleted" else each for each in spec.placements
        ),
    )
    # The times of the copies remain a lower bound, which a failover needs if the primary is dead.
    reports = (
        VolumeNodeStatus(
            node=each.node,
            epoch=each.epoch,
            used_bytes=each.used_bytes,
            set_aside_paths=each.set_aside_paths,
            standbys=tuple(replace(copy, is_current=False, handover="") for copy in each.standbys),
        )
        for each in volume.status.nodes
    )
    backup = volume.status.backup and replace(
        volume.status.backup, verified_at="", is_in_maintenance=False, discard=()
    )
    return replace(
        volume,
        spec=spec,
        status=replace(volume.status, backup=backup, nodes=tuple(reports), result=None, message=""),
    )


def _inventory_changes(
    snapshot: VolumeObjects, replaced: VolumeObjects, *, lost: set[Key]
) -> Iterator[_Change]:
    """Await a report from each node. Until then, its last known data is listed, even if it joined later."""
    for key in sorted({*snapshot.nodes, *snapshot.inventories, *replaced.inventories}):
        saved = snapshot.inventories.get(key)
        newest = replaced.inventories.get(key, saved)
        settled = {each.path for each in saved.status.data if not each.is_forgotten} if saved else set()
        data = []
        for each in newest.status.data if newest else ():
            volume = Key("", each.volume)
            is_newer = volume not in snapshot.volumes and each.path not in settled
            data.append(replace(each, is_forgotten=is_newer or volume in lost))
        node = snapshot.nodes.get(key)
        meta = meta_v1.ObjectMeta(
            name=key.name,
            uid=str(uuid.uuid4()),
            creation_timestamp=node.metadata.creation_timestamp if node else "",
            owner_references=owned_by(node.metadata) if node else (),
        )
        later = replaced.inventories.get(key)
        is_unknown = key not in replaced.nodes or bool(later and later.status.is_unknown)
        status = VolumeInventoryStatus(data=tuple(data), is_awaited=True, is_unknown=is_unknown)
        inventory = VolumeInventory(metadata=meta, status=status)
        yield VOLUME_INVENTORIES, key, inventory if node or data else None
