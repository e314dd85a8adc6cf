"""Reports all data of local-path volumes on this node's disks, even if the server has no record of it.

The node remembers each directory in which it was assigned a volume, because a restored server may have lost
the StorageClass too. A node that never had a volume reports an empty list, and writes nothing.
"""

import asyncio
import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec
from msgspec.structs import replace

from edgekube.agent.kubelet.volumes.base import VolumeError, on_disk, private_dir_of
from edgekube.api.edge.local_volumes import LocalVolume, placement_of
from edgekube.api.edge.volume_inventories import (
    MAX_ENTRIES,
    MAX_PEERS,
    HeldData,
    VolumeInventoryStatus,
    is_volume_path,
)
from edgekube.client.control.object_cache import Lister
from edgekube.config.kubelet import KubeletConfig
from edgekube.lib.aio import DaemonThreads, wait_for_event
from edgekube.lib.filesystem.checked import StateFile
from edgekube.lib.filesystem.mounts import missing_mount
from edgekube.protocol.wire import LocalVolumeReport, VolumeInventoryReport

log = logging.getLogger(__name__)

SCAN_SECONDS = 60.0
PAUSE_SECONDS = 1.0
MAX_HANGING_DISKS = 4

_Locations = dict[str, dict[str, tuple[str, ...]]]
"""The other nodes of each volume, by the parent and the name of its directory."""


class InventoryReporter:
    """Scans the storage directories after each change of a volume, and once a minute."""

    def __init__(
        self,
        config: KubeletConfig,
        volumes: Lister[LocalVolume],
        *,
        send: Callable[[VolumeInventoryReport], None],
    ) -> None:
        self._node = config.node_name
        self._default_root = config.data_dir / "storage"
        self._volumes = volumes
        self._send = send
        self._file = StateFile(config.data_dir / "volume-locations", _Locations, is_mirrored=True)
        self._locations = self._file.load() or {}
        self._saved = self._file.encode(self._locations)
        self._statuses: dict[str, bytes] = {}
        self._threads = DaemonThreads(limit=MAX_HANGING_DISKS)
        self._changed = asyncio.Event()
        volumes.subscribe(self._volume_changed)

    def observe(self, report: LocalVolumeReport) -> None:
        """Scan again if a volume's worker has a new status, because it may have changed the disk."""
        if self._statuses.get(report.name) != report.status:
            self._statuses[report.name] = report.status
            self._changed.set()

    async def run(self) -> None:
        """Report the inventory until canceled. The reporter does not send an unchanged one again."""
        while True:
            self._changed.clear()
            await self._save()
            if self._default_root.exists():
                self._locations.setdefault(str(self._default_root), {})
            found = [each for root in sorted(self._locations) for each in await self._scan(root)]
            status = VolumeInventoryStatus(
                data=tuple(found[:MAX_ENTRIES]), is_truncated=len(found) > MAX_ENTRIES
            )
            self._send(VolumeInventoryReport(msgspec.json.encode(status)))
            await asyncio.sleep(PAUSE_SECONDS)
            await wait_for_event(self._changed, SCAN_SECONDS)

    def _volume_changed(self, old: LocalVolume | None, new: LocalVolume | None) -> None:
        self._changed.set()
        if old is not None:
            self._statuses.pop(old.metadata.name, None)
        if new is None or (own := placement_of(new, self._node)) is None:
            return
        path = Path(own.path)
        known = self._locations.setdefault(str(path.parent), {})
        # A restored record must not replace the nodes that this node has learned since the snapshot.
        if new.spec.review is None or path.name not in known:
            others = (each for each in new.spec.placements if each != own)
            known[path.name] = tuple(each.node for each in others if each.role in {"Primary", "Standby"})

    async def _save(self) -> None:
        if (data := self._file.encode(self._locations)) == self._saved:
            return
        try:
            await on_disk(self._threads, self._file.path, partial(self._file.write, data))
        except (OSError, VolumeError) as error:
            log.warning("cannot save the locations of this node's volumes: %s", error)
        else:
            self._saved = data

    async def _scan(self, root: str) -> list[HeldData]:
        known = self._locations[root]
        try:
            found = await on_disk(self._threads, Path(root), partial(_read_root, Path(root), tuple(known)))
        except (OSError, VolumeError):
            found = [HeldData(path=str(Path(root, name)), is_unreadable=True) for name in sorted(known)]
        assigned = {Path(each.path).name for volume in self._volumes for each in volume.spec.placements}
        for name in known.keys() - assigned - {each.directory_name for each in found}:
            del known[name]
        return [replace(each, peers=known.setdefault(each.directory_name, ())[:MAX_PEERS]) for each in found]


def _read_root(root: Path, known: Collection[str]) -> list[HeldData]:
    """Return the data in a storage directory. Raise OSError or VolumeError if its disk is unavailable."""
    if missing_mount(root):
        raise VolumeError(f"{root} is not mounted")
    present: set[Path] = set()
    with suppress(FileNotFoundError):
        present.update(root.iterdir())
    candidates = {root / name for name in known} | {each for each in present if each.name.startswith("pvc-")}
    private = {private_dir_of(each) for each in candidates}
    # A standby has only the private directory.
    directories = {each.with_name(each.name.removesuffix(".edgekube")) for each in candidates - private}
    return [
        _read_volume(each)
        for each in sorted(directories)
        if is_volume_path(str(each)) and present & {each, private_dir_of(each)}
    ]


def _read_volume(directory: Path) -> HeldData:
    from edgekube.agent.kubelet.local_volumes.disk import VolumeDisk  # noqa: PLC0415 - imported on first use

    data = HeldData(path=str(directory))
    try:
        # A repair could undo a change that the volume's worker makes at the same time.
        state = VolumeDisk(data.volume, directory).inspect(repairs=False)
    except OSError:
        return replace(data, is_unreadable=True)
    return replace(data, epoch=state.epoch, is_live=state.holds(0), copy_epoch=state.copy_epoch)
