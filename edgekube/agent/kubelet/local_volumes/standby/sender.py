"""Makes one crash-consistent copy of a volume on one standby node.

A pass is consistent if no file has changed between the scan before it and a check after it. The pods are
frozen only to make that true. The check also runs after a frozen pass, so a writer that was not frozen causes
an error and never a damaged copy.
"""

import asyncio
import contextlib
from dataclasses import dataclass

from edgekube.agent.kubelet.containers.freeze import Freezer
from edgekube.agent.kubelet.local_volumes.base import VolumeHandle
from edgekube.agent.kubelet.local_volumes.standby import rsync
from edgekube.agent.kubelet.local_volumes.standby.peers import Peers
from edgekube.agent.kubelet.local_volumes.standby.protocol import (
    Begin,
    Channel,
    Commit,
    CopyError,
    Directory,
    Exited,
    Hello,
    Pass,
)
from edgekube.agent.kubelet.local_volumes.standby.scan import Scan, scan
from edgekube.lib.filesystem.changes import has_changed

FREEZE_LIMIT_SECONDS = 30.0
LONG_PASS_SECONDS = 10.0
"""After a longer pass, much may have changed. It is repeated once before the pods are frozen."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyResult:
    """A successful attempt. The copy has the data of the moment `data_at` on the event loop's clock."""

    data_at: float
    was_unchanged: bool = False
    frozen_seconds: float = 0.0


class Sender:
    """Updates one standby's copy in one epoch, and remembers the contents of its two directories."""

    def __init__(self, handle: VolumeHandle, node: str, *, peers: Peers, freezer: Freezer) -> None:
        self._handle = handle
        self._hello = Hello(handle.volume.metadata.name, handle.volume.spec.epoch)
        self._node = node
        self._peers = peers
        self._freezer = freezer
        self._now = asyncio.get_running_loop().time
        self._contents: dict[str, Scan] = {}
        self.is_copy_missing = False
        """Whether the standby has reported that it has no copy of this epoch."""

    async def copy(self) -> CopyResult:
        """Bring the standby up to date. Raise EdgekubeError or OSError if that fails."""
        rsync.require_rsync("primary")
        await self._handle.verify()
        with contextlib.closing(await self._peers.connect(self._node)) as channel:
            await channel.send(self._hello)
            newest_id = (await channel.receive(Directory)).id
            self.is_copy_missing = not newest_id
            newest = self._contents.get(newest_id)
            checked_at = self._now()
            if newest is not None and not await self._has_changed(newest):
                return CopyResult(data_at=checked_at, was_unchanged=True)
            await channel.send(Begin())
            base = self._contents.get((await channel.receive(Directory)).id)
            self._contents = {newest_id: newest} if newest else {}
            contents, result = await self._run_passes(channel, base)
            await self._handle.verify()
            await channel.send(Commit())
            created = await channel.receive(Directory)
        self._contents.update({each: contents for each in (created.id, created.duplicate_id) if each})
        self.is_copy_missing = False
        return result

    async def _run_passes(self, channel: Channel, base: Scan | None) -> tuple[Scan, CopyResult]:
        for _ in range(2):
            started_at = self._now()
            contents, outcome = await self._run_pass(channel, base)
            ended_at = self._now()
            if not await self._has_changed(contents):
                _require_success(outcome)
                return contents, CopyResult(data_at=ended_at)
            # A running pod causes errors when it truncates or deletes a file that rsync is about to read.
            if outcome.code in {0, rsync.FILES_VANISHED}:
                base = contents
            elif outcome.code != rsync.PARTIAL_TRANSFER:
                _require_success(outcome)
            if ended_at - started_at < LONG_PASS_SECONDS:
                break
        cgroups = tuple(self._handle.running_pods().values())
        async with self._freezer.frozen(cgroups, limit_seconds=FREEZE_LIMIT_SECONDS):
            started_at = self._now()
            contents, outcome = await self._run_pass(channel, base)
            if await self._has_changed(contents):
                raise CopyError(
                    "the volume changed although its pods were frozen. If this happens again, check for "
                    f"other programs that write to {self._handle.directory}"
                )
            _require_success(outcome)
            return contents, CopyResult(data_at=self._now(), frozen_seconds=self._now() - started_at)

    async def _run_pass(self, channel: Channel, base: Scan | None) -> tuple[Scan, Exited]:
        directory = self._handle.directory
        contents, request = await asyncio.to_thread(scan, directory, base)
        await channel.send(request)
        if request.holes:
            # The outcome does not matter, because the next run sends any file that is still missing.
            await rsync.send(channel, directory, create_sparse=True)
            await channel.send(Pass(b"", 0))
        return contents, await rsync.send(channel, directory)

    async def _has_changed(self, contents: Scan) -> bool:
        return await asyncio.to_thread(has_changed, self._handle.directory, contents.fingerprint)


def _require_success(outcome: Exited) -> None:
    if outcome.code:
        raise CopyError(f"rsync failed with exit code {outcome.code}: {outcome.output}")
