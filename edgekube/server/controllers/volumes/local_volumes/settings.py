"""Derives the protection that the owner has requested for a volume."""

import contextlib

from msgspec.structs import replace

from edgekube.api.edge.local_volumes import LocalVolumeSpec
from edgekube.server.controllers.volumes.local_path_provisioner import copy_settings
from edgekube.server.controllers.volumes.local_volumes.state import VolumeState


def with_settings(state: VolumeState, spec: LocalVolumeSpec) -> LocalVolumeSpec:
    """Return a spec with the current settings for copies and backups."""
    if state.storage_class:
        # A StorageClass that is missing or invalid must not reduce the number of copies.
        with contextlib.suppress(ValueError):
            copies, interval = copy_settings(state.storage_class)
            spec = replace(spec, copies=copies, copy_interval_seconds=interval)
    return replace(spec, is_protected=spec.copies > 1 or (state.has_backups and not spec.is_ephemeral))
