"""Derives a LocalVolume from its PersistentVolume, and keeps the PersistentVolume on the primary node."""

from collections.abc import Mapping
from pathlib import PurePosixPath

from msgspec.structs import replace

from edgekube.api.edge.local_volumes import (
    LocalVolume,
    LocalVolumeSpec,
    VolumePlacement,
    VolumeSource,
    primary_of,
)
from edgekube.api.helpers.node_labels import HOSTNAME
from edgekube.api.helpers.persistent_volumes import (
    LOCAL_PATH,
    PROVISIONED_BY,
    Claim,
    Volume,
    is_deleted_and_unbound,
)
from edgekube.api.types import core_v1, meta_v1
from edgekube.server.controllers.volumes.local_path_provisioner import (
    CREATE_ON_NODE,
    RESTORE_FROM,
    host_affinity,
)
from edgekube.server.controllers.volumes.local_volumes.state import VolumeState


def is_ephemeral(claim: Claim) -> bool:
    """Return whether a pod controls a claim, as it does for a generic ephemeral volume."""
    return any(each.controller and each.kind == "Pod" for each in claim.metadata.owner_references)


def new_local_volume(
    persistent: Volume, nodes: Mapping[str, core_v1.Node], *, claim: Claim | None = None
) -> LocalVolume | None:
    """Build the LocalVolume for a PersistentVolume, or return None if it needs none."""
    meta = persistent.metadata
    directory = persistent.spec.local or persistent.spec.host_path
    if directory is None or meta.annotations.get(PROVISIONED_BY) != LOCAL_PATH:
        return None
    if not PurePosixPath(directory.path).name.startswith(f"{meta.name}_"):
        # The provisioner has not created this directory, so nodes must not rename or delete it.
        return None
    node = meta.annotations.get(CREATE_ON_NODE) or _node_name(persistent, nodes)
    if not node or is_deleted_and_unbound(persistent):
        return None
    reference = persistent.spec.claim_ref or core_v1.ObjectReference()
    return LocalVolume(
        metadata=meta_v1.ObjectMeta(name=meta.name),
        spec=LocalVolumeSpec(
            claim_namespace=reference.namespace,
            claim_name=reference.name,
            is_ephemeral=claim is not None and is_ephemeral(claim),
            placements=(VolumePlacement(node=node, path=directory.path, role="Primary"),),
            source=_first_source(meta.annotations),
            restored_at=meta.creation_timestamp if RESTORE_FROM in meta.annotations else "",
        ),
    )


def _first_source(annotations: Mapping[str, str]) -> VolumeSource:
    if CREATE_ON_NODE not in annotations:
        return VolumeSource(type="Existing")
    volume, _, backup = annotations.get(RESTORE_FROM, "").partition("/")
    return VolumeSource(type="Backup" if volume else "Empty", volume=volume, backup=backup)


def on_primary(state: VolumeState) -> Volume | None:
    """Return the PersistentVolume with the primary's node and path, or None if it needs no update.

    The result also lacks the annotation that marks a volume as new.
    """
    persistent = state.persistent
    if persistent is None or (primary := primary_of(state.volume)) is None:
        return None
    spec = persistent.spec
    if spec.local:
        spec = replace(spec, local=replace(spec.local, path=primary.path))
    elif spec.host_path:
        spec = replace(spec, host_path=replace(spec.host_path, path=primary.path))
    if _node_name(persistent, state.nodes) != primary.node and primary.node in state.nodes:
        spec = replace(spec, node_affinity=host_affinity(state.nodes[primary.node]))
    annotations = {k: v for k, v in persistent.metadata.annotations.items() if k != CREATE_ON_NODE}
    updated = replace(persistent, metadata=replace(persistent.metadata, annotations=annotations), spec=spec)
    return None if updated == persistent else updated


def _node_name(persistent: Volume, nodes: Mapping[str, core_v1.Node]) -> str:
    """Return the node that a volume's node affinity selects, or "" if it does not select exactly one."""
    affinity = persistent.spec.node_affinity
    terms = affinity.required.node_selector_terms if affinity and affinity.required else ()
    requirements = [each for term in terms for each in term.match_expressions if each.key == HOSTNAME]
    hosts = [host for each in requirements if each.operator == "In" for host in each.values]
    if len(hosts) != 1:
        return ""
    # The name has priority, because a node can set its own hostname label.
    labeled = (name for name, node in nodes.items() if node.metadata.labels.get(HOSTNAME) == hosts[0])
    return hosts[0] if hosts[0] in nodes else min(labeled, default=hosts[0])
