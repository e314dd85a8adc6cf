"""Makes one copy of a pod's volumes on one standby node.

The primary keeps the snapshot that each standby has, so that it can send only the differences from it.
"""

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NoReturn

from edgekube.agent.kubelet.local_volumes.base import VolumeHandle
from edgekube.agent.kubelet.local_volumes.disk_images.base import COPY_PREFIX, DATA, SNAPSHOTS, snapshots_in
from edgekube.agent.kubelet.local_volumes.disk_images.capture import Snapshotter
from edgekube.agent.kubelet.local_volumes.standby import directories
from edgekube.agent.kubelet.local_volumes.standby.peers import Peers
from edgekube.agent.kubelet.local_volumes.standby.protocol import (
    SILENCE_TIMEOUT_SECONDS,
    Begin,
    Channel,
    Commit,
    Data,
    Disconnected,
    FullCopyInterrupted,
    Hello,
    Snapshot,
    Stored,
    snapshot_prefix,
)
from edgekube.agent.kubelet.local_volumes.standby.scan import Scan
from edgekube.lib.aio import finish_in_thread, race
from edgekube.lib.filesystem.changes import has_changed


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyResult:
    """A successful attempt. The copy has the data of the moment `data_at` on the event loop's clock."""

    data_at: float
    was_unchanged: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class _Transfer:
    """The connection for one volume of a pod."""

    sender: "Sender"
    channel: Channel
    root: Path
    parent: Path | None
    """The snapshot that both nodes have."""


class Sender:
    """Updates one standby's copy of one volume in one epoch."""

    def __init__(self, handle: VolumeHandle, node: str, *, peers: Peers, snapshotter: Snapshotter) -> None:
        self.handle = handle
        self._hello = Hello(handle.volume.metadata.name, handle.volume.spec.epoch)
        self._node = node
        self._peers = peers
        self._snapshotter = snapshotter
        self._images = snapshotter.images
        self._now = asyncio.get_running_loop().time
        self._directories: dict[str, Scan | None] = {}
        """The contents of the standby's directory, by its ID."""
        self.is_copy_missing = False
        """Whether the standby has reported that it has no copy of this epoch."""

    async def copy(
        self, siblings: Sequence["Sender"] = (), *, on_captured: Callable[[], None] = lambda: None
    ) -> CopyResult:
        """Bring the standby up to date, for this volume and the other volumes of its pods.

        Args:
            on_captured: Is called before the snapshots are sent. It can raise an error to prevent that.

        Raises:
            EdgekubeError: The copy has failed. The standby has the new copies of all volumes, or of none.
            OSError: A disk has failed, with the same effect.
        """
        if not self.handle.has_snapshots:
            return await self._copy_directory()
        senders = (self, *siblings)
        async with contextlib.AsyncExitStack() as connections:
            transfers = [await connections.enter_async_context(each.open_transfer()) for each in senders]
            checked_at = self._now()
            if await asyncio.to_thread(lambda: all(map(self._is_current, transfers))):
                return CopyResult(data_at=checked_at, was_unchanged=True)
            name = snapshot_prefix(self._node) + secrets.token_hex(8)
            data_at = await self._snapshotter.capture([each.handle for each in senders], name)
            on_captured()
            for transfer in transfers:
                others = tuple(
                    each.handle.volume.metadata.name for each in senders if each is not transfer.sender
                )
                await self._send(transfer, name, siblings=others)
            for transfer in transfers:
                await transfer.channel.send(Commit())
                await transfer.channel.receive(Stored)
                transfer.sender.is_copy_missing = False
                await finish_in_thread(partial(transfer.sender.keep_only, name))
        return CopyResult(data_at=data_at)

    @contextlib.asynccontextmanager
    async def _connect(self) -> AsyncIterator[tuple[Channel, Stored]]:
        await self.handle.verify()
        with contextlib.closing(await self._peers.connect(self._node)) as channel:
            await channel.send(self._hello)
            stored = await channel.receive(Stored)
            self.is_copy_missing = stored.is_outdated or not stored.id
            yield channel, stored

    @contextlib.asynccontextmanager
    async def open_transfer(self) -> AsyncIterator[_Transfer]:
        """Connect to the standby, and find the snapshot that it has."""
        async with self._connect() as (channel, stored):
            root = await finish_in_thread(partial(self._images.mount, self.handle.image))
            parent = await finish_in_thread(partial(self.keep_only, stored.id))
            yield _Transfer(sender=self, channel=channel, root=root, parent=parent)

    def keep_only(self, name: str) -> Path | None:
        """Delete the other snapshots for this standby and for former ones. Return the one that remains."""
        snapshots = snapshots_in(self._images.mount(self.handle.image), COPY_PREFIX)
        placements = self.handle.volume.spec.placements
        others = {each.node for each in placements if each.role == "Standby"} - {self._node}
        own = [each for each in snapshots if not each.name.startswith(tuple(map(snapshot_prefix, others)))]
        for snapshot in own:
            if snapshot.name != name:
                self._images.delete(snapshot)
        return next((each for each in own if each.name == name), None)

    def _is_current(self, transfer: _Transfer) -> bool:
        # After the final copy of a move, this node gives up its data, so that copy is never skipped.
        sender = transfer.sender
        if transfer.parent is None or sender.is_copy_missing or sender.handle.volume.spec.handover:
            return False
        return not self._images.has_changed(transfer.root / DATA, transfer.parent)

    async def _send(self, transfer: _Transfer, name: str, *, siblings: tuple[str, ...]) -> None:
        channel = transfer.channel
        is_urgent = bool(transfer.sender.handle.volume.spec.handover)
        size_bytes = 0 if transfer.parent else await asyncio.to_thread(self._images.used_bytes, transfer.root)

        async def stream() -> NoReturn:
            snapshot = transfer.root / SNAPSHOTS / name
            await self._images.send(
                snapshot, transfer.parent, write=lambda data: channel.send(Data(data)), is_urgent=is_urgent
            )
            await channel.send(Data(b""))
            await asyncio.sleep(SILENCE_TIMEOUT_SECONDS)
            raise Disconnected("the standby has not confirmed the copy")

        await channel.send(
            Snapshot(
                id=name,
                is_incremental=bool(transfer.parent),
                size_bytes=size_bytes,
                siblings=siblings,
                origin=transfer.sender.handle.origin,
                is_urgent=is_urgent,
            )
        )
        try:
            # The standby can fail at any point of the stream.
            await race(channel.receive(Stored, timeout_seconds=None), stream())
        except Disconnected as error:
            if transfer.parent is None:
                raise FullCopyInterrupted(str(error)) from error
            raise

    async def _copy_directory(self) -> CopyResult:
        """Run one pass of a move. Only the final pass gives the standby a complete copy."""
        handle = self.handle
        is_final = bool(handle.volume.spec.handover) and not handle.running_pods()
        started_at = self._now()
        async with self._connect() as (channel, stored):
            known = self._directories.get(stored.id)
            if known and not await asyncio.to_thread(has_changed, handle.directory, known.fingerprint):
                return CopyResult(data_at=started_at, was_unchanged=True)
            await channel.send(Begin(handle.origin))
            base = self._directories.pop((await channel.receive(Stored)).id, None)
            stored_id, contents = await directories.send_pass(
                channel, handle.directory, base=base, is_final=is_final
            )
            await handle.verify()
            if is_final:
                await channel.send(Commit())
                stored_id = (await channel.receive(Stored)).id
                self.is_copy_missing = False
        self._directories = {stored_id: contents}
        return CopyResult(data_at=started_at)
