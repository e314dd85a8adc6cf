"""Delete the data of released PersistentVolumes. An interrupted deletion is resumed later."""

import asyncio
import logging
from contextlib import suppress
from pathlib import Path

from edgekube.agent.kubelet.volumes.base import private_dir_of
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.agent.state.reporter import Reporter
from edgekube.api.helpers.persistent_volumes import is_being_reclaimed
from edgekube.api.helpers.pod_references import pod_claims
from edgekube.api.types import core_v1
from edgekube.lib.filesystem.beneath import remove_tree
from edgekube.lib.filesystem.files import sync_folder
from edgekube.lib.filesystem.mounts import unmount_images

log = logging.getLogger(__name__)

RETRY_SECONDS = 30.0


def directory_of(volume: core_v1.PersistentVolume) -> Path | None:
    """Return the volume's directory, or None if edgekube did not provision it.

    The name of a provisioned directory starts with the name of the volume.
    """
    source = volume.spec.local or volume.spec.host_path
    path = Path(source.path) if source else None
    if path is None or not path.is_absolute() or not path.name.startswith(f"{volume.metadata.name}_"):
        return None
    return path


class VolumeReclaimer:
    """Deletes the data of released volumes on this node and reports each deletion to the server."""

    def __init__(self, cache: ClusterCache, reporter: Reporter) -> None:
        self._cache = cache
        self._reporter = reporter
        self._wake = asyncio.Event()
        cache.volumes.subscribe(lambda _old, _new: self._wake.set())
        cache.local_volumes.subscribe(lambda _old, _new: self._wake.set())
        cache.pods.subscribe(lambda _old, _new: self._wake.set())

    async def run(self) -> None:
        """Delete released volumes that no pod uses, until the task is canceled."""
        await self._cache.pods.synced.wait()
        self._wake.set()
        while True:
            await self._wake.wait()
            self._wake.clear()
            for volume in tuple(self._cache.volumes):
                with self._cache.errors.isolate(volume, component="volume-reclaimer"):
                    if is_being_reclaimed(volume) and not self._is_in_use(volume):
                        await self._remove(volume)

    def _is_in_use(self, volume: core_v1.PersistentVolume) -> bool:
        ref = volume.spec.claim_ref
        return ref is not None and any(
            (key.namespace, key.name) == (ref.namespace, ref.name)
            for pod in self._cache.pods
            for key, _ in pod_claims(pod)
        )

    async def _remove(self, volume: core_v1.PersistentVolume) -> None:
        path = directory_of(volume)
        try:
            if path is not None:
                await asyncio.to_thread(_remove_folder, path)
        except OSError as error:
            log.warning("volume %s: cannot remove %s: %s", volume.metadata.name, path, error)
            asyncio.get_running_loop().call_later(RETRY_SECONDS, self._wake.set)
            return
        self._reporter.volume_gone(volume.metadata.name, volume.metadata.uid)


def _remove_folder(path: Path) -> None:
    unmount_images(private_dir_of(path))
    for folder in (path, private_dir_of(path)):
        if folder.is_dir() and not folder.is_symlink():
            remove_tree(folder)
            log.info("removed %s, because its PersistentVolume was released", folder)
    # After the report, the PersistentVolume is gone. Nothing would delete data that a power cut brings back.
    with suppress(FileNotFoundError, NotADirectoryError):
        sync_folder(path.parent)
