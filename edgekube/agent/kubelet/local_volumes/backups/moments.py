"""Gives the backups of all volumes of a pod the same moment, although they run one after another.

The server sends those volumes the same request. The first backup takes a snapshot of each. The name of a
snapshot contains the request and the time, so a backup also finds it after a restart of the agent.
"""

import asyncio
import hashlib
from functools import partial
from pathlib import Path

from edgekube.agent.kubelet.local_volumes.backups.gateway import BackupError
from edgekube.agent.kubelet.local_volumes.base import VolumeHandle
from edgekube.agent.kubelet.local_volumes.disk_images.base import BACKUP_PREFIX, DiskImages, snapshots_in
from edgekube.agent.kubelet.local_volumes.disk_images.capture import Snapshotter
from edgekube.lib.aio import finish_in_thread

REQUEST_DELAY_SECONDS = 5
"""The time within which the volumes of a pod receive a request."""


async def snapshot_for(
    handle: VolumeHandle, request: str, *, snapshotter: Snapshotter, now: int
) -> tuple[Path, int]:
    """Return the snapshot for a request and its time. If there is none, take it with the Unix time `now`.

    Raises:
        EdgekubeError: The snapshot cannot be taken.
        OSError: The disk has failed.
    """
    prefix = f"{BACKUP_PREFIX}{hashlib.sha256(request.encode()).hexdigest()[:16]}-"
    find = partial(_find, handle, snapshotter.images, prefix=prefix)
    if not await finish_in_thread(find):
        siblings = [each for each in handle.siblings() if each.has_snapshots]
        for _ in range(REQUEST_DELAY_SECONDS):
            if any(each.volume.spec.backup_request != request for each in siblings):
                await asyncio.sleep(1)
        group = [handle, *(each for each in siblings if each.volume.spec.backup_request == request)]
        for each in group:
            await delete_snapshots(each, snapshotter.images)
        await snapshotter.capture(group, f"{prefix}{now}")
    for snapshot in await finish_in_thread(find):
        return snapshot, int(snapshot.name.removeprefix(prefix))
    raise BackupError("the request was withdrawn")


async def delete_snapshots(handle: VolumeHandle, images: DiskImages) -> None:
    """Delete a volume's snapshots for backups."""
    for snapshot in await finish_in_thread(partial(_find, handle, images, prefix=BACKUP_PREFIX)):
        await finish_in_thread(partial(images.delete, snapshot))


def _find(handle: VolumeHandle, images: DiskImages, *, prefix: str) -> list[Path]:
    return snapshots_in(images.mount(handle.image), prefix) if handle.has_snapshots else []
