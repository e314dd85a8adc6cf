"""Selects the data for each deleted claim, and builds its PersistentVolume. This module does no I/O."""

import uuid
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from edgekube.api.edge.backups import Backup, at_one_moment, moment_warnings
from edgekube.api.edge.local_volumes import LocalVolume, SavedClaim, primary_of
from edgekube.api.errors import BadRequest
from edgekube.api.helpers.conditions import has_condition
from edgekube.api.helpers.persistent_volumes import (
    LOCAL_PATH,
    PROVISIONED_BY,
    Claim,
    Volume,
    storage_class_name,
)
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1, meta_v1, storage_v1
from edgekube.server.controllers.volumes.local_path_provisioner import RESTORE_FROM, new_volume


@dataclass(frozen=True, slots=True, kw_only=True)
class Storage:
    """The cluster's objects that concern volumes, by name."""

    local: Mapping[str, LocalVolume]
    persistent: Mapping[str, Volume]
    classes: Mapping[str, storage_v1.StorageClass]
    nodes: Mapping[str, core_v1.Node]


@dataclass(frozen=True, slots=True, kw_only=True)
class ClaimData:
    """The PersistentVolume for a claim, and a description of its data for the administrator."""

    persistent: Volume
    description: str


def claim_of(volume: LocalVolume) -> Claim:
    """Build the claim of a retained volume."""
    saved = volume.status.claim or SavedClaim()
    return Claim(
        metadata=meta_v1.ObjectMeta(
            namespace=volume.spec.claim_namespace,
            name=volume.spec.claim_name,
            labels=saved.labels,
            annotations=saved.annotations,
        ),
        spec=core_v1.PersistentVolumeClaimSpec(
            access_modes=saved.access_modes,
            resources=core_v1.VolumeResourceRequirements(requests={"storage": saved.storage}),
            storage_class_name=saved.storage_class_name,
            volume_name=volume.metadata.name,
        ),
    )


def surviving_data(claim: Claim, storage: Storage) -> ClaimData | None:
    """Return the volume that a claim had, or None if its data is gone.

    A user can write any `volumeName` into a claim, so the volume must also refer to the claim.
    """
    name = claim.spec.volume_name
    if persistent := storage.persistent.get(name):
        ref = persistent.spec.claim_ref
        is_own = ref is not None and (ref.namespace, ref.name) == key_of(claim)
        if is_own and not persistent.metadata.deletion_timestamp:
            return ClaimData(persistent=persistent, description="the existing volume")
    volume = storage.local.get(name)
    if volume is None or (volume.spec.claim_namespace, volume.spec.claim_name) != key_of(claim):
        return None
    if (primary := primary_of(volume)) is None:
        return None
    node = storage.nodes.get(primary.node) or core_v1.Node(metadata=meta_v1.ObjectMeta(name=primary.node))
    spec = replace(
        new_volume(claim, _class_of(claim, storage), node).spec,
        local=core_v1.LocalVolumeSource(path=primary.path),
        persistent_volume_reclaim_policy=(volume.status.claim or SavedClaim()).reclaim_policy,
    )
    meta = meta_v1.ObjectMeta(name=name, annotations={PROVISIONED_BY: LOCAL_PATH})
    return ClaimData(
        persistent=Volume(metadata=meta, spec=spec), description=f"the retained data on {primary.node}"
    )


def plan_data(
    claims: Sequence[Claim],
    storage: Storage,
    *,
    backups: Sequence[Backup],
    prefers_backups: bool,
    node: str,
    namespace_uid: str,
) -> tuple[dict[str, ClaimData], list[str]]:
    """Return the data of each claim that has any, by the claim's name, and warnings about it.

    Args:
        node: The node that restores backups, or "" for the node that took each one.
        namespace_uid: Determines the names of new volumes, so that a repeated restore finds them.

    Raises:
        BadRequest: The node for a backup does not exist.
    """
    found = {}
    newest = {}
    warnings: list[str] = []
    for claim in claims:
        own = [
            each
            for each in backups
            if each.volume == claim.spec.volume_name
            and (each.claim_namespace, each.claim_name) == key_of(claim)
        ]
        if not (own and prefers_backups) and (surviving := surviving_data(claim, storage)):
            found[claim.metadata.name] = surviving
            warnings += _offline_warnings(claim, storage)
        elif own:
            newest[claim.metadata.name] = own[-1]
    selected = {each.claim_name: each for each in at_one_moment(list(newest.values()), backups)}
    for claim in claims:
        if backup := selected.get(claim.metadata.name):
            uid = uuid.uuid5(uuid.NAMESPACE_OID, f"{namespace_uid} {backup.volume}")
            renewed = replace(claim, metadata=replace(claim.metadata, uid=str(uid)))
            found[claim.metadata.name] = _from_backup(
                renewed, backup, storage=storage, node=node or backup.node
            )
    return found, warnings + moment_warnings(list(selected.values()), backups)


def _offline_warnings(claim: Claim, storage: Storage) -> list[str]:
    volume = storage.local.get(claim.spec.volume_name)
    if volume is None or (primary := primary_of(volume)) is None:
        return []
    if (node := storage.nodes.get(primary.node)) and has_condition(node.status.conditions, "Ready"):
        return []
    warning = (
        f"The data of {claim.metadata.name} is on {primary.node}, which is offline. The claim waits for "
        "that node, or fails over to a standby copy, which lacks the last writes."
    )
    return [warning]


def _from_backup(claim: Claim, backup: Backup, *, storage: Storage, node: str) -> ClaimData:
    if node not in storage.nodes:
        raise BadRequest(f'the node "{node}" for {key_of(claim)} does not exist. Select a node with --to')
    volume = new_volume(claim, _class_of(claim, storage), storage.nodes[node])
    annotations = {**volume.metadata.annotations, RESTORE_FROM: f"{backup.volume}/{backup.id}"}
    return ClaimData(
        persistent=replace(volume, metadata=replace(volume.metadata, annotations=annotations)),
        description=f"the backup {backup.id[:8]} from {backup.time}",
    )


def _class_of(claim: Claim, storage: Storage) -> storage_v1.StorageClass:
    name = storage_class_name(claim)
    missing = storage_v1.StorageClass(metadata=meta_v1.ObjectMeta(name=name), provisioner=LOCAL_PATH)
    return storage.classes.get(name, missing)
