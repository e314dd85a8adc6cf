"""Take a snapshot after a volume's placement has changed, so that a restored server finds the data."""

import asyncio
from collections.abc import Awaitable, Callable

from edgekube.api.edge.local_volumes import LocalVolume, primary_of
from edgekube.api.edge.pushed_images import PushedImage
from edgekube.client.control.object_cache import Lister

SETTLE_SECONDS = 10.0
"""The delay after a change. A move or a failover usually completes in this time."""
PAUSE_SECONDS = 50.0
"""The pause after a snapshot, which limits the writes to the server's card."""


def _placement(volume: LocalVolume) -> object:
    spec = volume.spec
    holders = {each for each in spec.placements if each.role in {"Primary", "Standby"}}
    return spec.epoch, holders, spec.transition is None


class PlacementSnapshots:
    """Calls `save` after volumes were created, or have changed their nodes or the version of their data.

    A deletion causes no snapshot, because the owner may want to restore the newest one to undo it.
    """

    def __init__(self, volumes: Lister[LocalVolume], save: Callable[[], Awaitable[None]]) -> None:
        self._volumes = volumes
        self._save = save
        self._changed = asyncio.Event()
        volumes.subscribe(self._volume_changed)

    def watch_images(self, images: Lister[PushedImage]) -> None:
        """Also call `save` after a push. The volumes and images that exist now do not count as changes."""

        def image_changed(old: PushedImage | None, new: PushedImage | None) -> None:
            # With several servers, the leader can upload an image only after it has received its copy.
            is_same = old and new and (old.spec, old.status.copies) == (new.spec, new.status.copies)
            if new and not is_same and images.synced.is_set():
                self._changed.set()

        images.subscribe(image_changed)
        self._changed.clear()

    async def run(self) -> None:
        """Save snapshots until canceled."""
        while True:
            await self._changed.wait()
            await asyncio.sleep(SETTLE_SECONDS)
            self._changed.clear()
            await self._save()
            await asyncio.sleep(PAUSE_SECONDS)

    def _volume_changed(self, old: LocalVolume | None, new: LocalVolume | None) -> None:
        if new is None or primary_of(new) is None or not self._volumes.synced.is_set():
            return
        if old is None or _placement(old) != _placement(new):
            self._changed.set()
