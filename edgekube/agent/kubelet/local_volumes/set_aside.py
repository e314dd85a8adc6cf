"""Measures the data that a node has set aside, and deletes it when the server requests that."""

import logging
import shutil
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from edgekube.agent.kubelet.local_volumes.disk import DiskState
from edgekube.agent.kubelet.local_volumes.handle import NodeVolume
from edgekube.agent.kubelet.local_volumes.offline_start import UNMERGED_PREFIX
from edgekube.agent.kubelet.volumes.base import VolumeError
from edgekube.api.edge.local_volumes import LocalVolumeSpec, VolumePlacement
from edgekube.lib.filesystem.beneath import remove_tree
from edgekube.lib.filesystem.disk_usage import disk_usage
from edgekube.lib.filesystem.files import sync_folder

log = logging.getLogger(__name__)

BLOCK_BYTES = 512


def plan_discard(spec: LocalVolumeSpec, placement: VolumePlacement, *, disk: DiskState) -> list[str]:
    """Return the paths to delete. In another epoch, the same path can hold other data."""
    discard = spec.discard
    if discard is None or discard.epoch != spec.epoch or disk.epoch > spec.epoch:
        return []
    lacks_data = placement.role == "Primary" and not disk.holds(spec.epoch)
    if lacks_data or spec.source or spec.transition or spec.review:
        return []  # The volume may have to return to that data.
    return [path for path in disk.set_aside_paths if f"{placement.node}:{path}" in discard.locations]


class SetAsideData:
    """The set-aside data of one volume on this node."""

    def __init__(self, handle: NodeVolume) -> None:
        self._handle = handle
        self._measured: tuple[Sequence[str], bool] = ((), False)

    async def reconcile(self, disk: DiskState) -> None:
        """Delete or measure the data. A failure must not make the volume's own data count as missing."""
        handle = self._handle
        subject = (disk.set_aside_paths, handle.volume.spec.retention is not None)
        try:
            if paths := plan_discard(handle.volume.spec, handle.placement, disk=disk):
                await handle.on_disk(partial(_delete, paths))
                handle.needs_check.set()
            elif subject != self._measured and disk.has_private_dir:
                size = await handle.on_disk(partial(_measure, disk.set_aside_paths))
                usage = await handle.on_disk(partial(shutil.disk_usage, handle.private_dir))
                path = await handle.on_disk(
                    partial(_find_expendable, handle.private_dir, disk.set_aside_paths)
                )
                handle.report(set_aside_bytes=size, disk_bytes=usage.total, expendable_path=path)
                self._measured = subject
        except VolumeError as error:
            log.warning("cannot measure or delete the data that was set aside: %s", error)


def _find_expendable(private_dir: Path, paths: Sequence[str]) -> str:
    marks = {each.name for each in private_dir.iterdir()}
    return next((path for path in paths[:-1] if f"{UNMERGED_PREFIX}{Path(path).name}" not in marks), "")


def _measure(paths: Sequence[str]) -> int:
    return sum(
        disk_usage(path).size if path.is_dir() else path.lstat().st_blocks * BLOCK_BYTES
        for path in map(Path, paths)
    )


def _delete(paths: Sequence[str]) -> None:
    for path in map(Path, paths):
        if path.is_dir() and not path.is_symlink():
            remove_tree(path)
        else:
            path.unlink()
        sync_folder(path.parent)
        log.info("deleted the data that was set aside in %s", path)
