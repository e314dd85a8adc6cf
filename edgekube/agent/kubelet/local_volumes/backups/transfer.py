"""Takes one crash-consistent backup of a directory, or restores one.

The first pass of a backup runs while the pods run. If a file changes meanwhile, a second pass reads the
changed files again while the pods are frozen. A snapshot is uploaded only if nothing changed during its pass.

Each snapshot contains the single directory `/data`. It thereby includes the owner and the mode of the
volume's root directory, and an empty volume has a snapshot too.
"""

import asyncio
import os
import stat
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path

from edgekube.agent.kubelet.local_volumes.backups.gateway import BackupError, Repository
from edgekube.agent.kubelet.local_volumes.backups.restic import Restic, ResticFailed, open_restic
from edgekube.agent.kubelet.local_volumes.backups.sandbox import DATA, remove_devices
from edgekube.lib.aio import cancel_and_wait, race
from edgekube.lib.filesystem.beneath import walk_beneath
from edgekube.lib.filesystem.changes import fingerprint, has_changed

TIMESTAMP_MARGIN_SECONDS = 1.1
"""File times lag behind the clock, and some file systems store whole seconds."""

Freeze = Callable[[], AbstractAsyncContextManager[None]]


async def back_up(
    repository: Repository, directory: Path, *, freeze: Freeze, verify: Callable[[], Awaitable[None]]
) -> str:
    """Back up a directory, and return the ID of the snapshot.

    Args:
        freeze: Returns a context in which the directory's users are frozen.
        verify: Raises an error if the directory does not hold the right data.

    Raises:
        EdgekubeError: The backup has failed. The repository then has no new snapshot.
        OSError: The directory cannot be read.
    """
    await verify()
    async with open_restic(repository, directory, is_writable=False) as restic:
        start_date = time.time()
        start = time.monotonic()
        before = await asyncio.to_thread(fingerprint, directory)
        unreadable = await _first_pass(restic, repository)
        if await asyncio.to_thread(has_changed, directory, before):
            # The clock may have been set back during the pass.
            since = min(start_date, time.time() - (time.monotonic() - start)) - TIMESTAMP_MARGIN_SECONDS
            unreadable = await _second_pass(
                restic, repository, directory=directory, freeze=freeze, since=since
            )
        if unreadable:
            raise BackupError(f"restic cannot read all files of the volume: {unreadable}")
        await verify()
        return await restic.relay.commit()


async def restore(repository: Repository, scratch: Path) -> Path:
    """Restore the selected snapshot below an empty directory, and return the volume's new root directory.

    Raises:
        BackupError: The snapshot cannot be restored completely.
        OSError: The directory cannot be used.
    """
    backup = repository.access.backup
    async with open_restic(repository, scratch, is_writable=True) as restic:
        try:
            errors = await restic.run("restore", backup, "--no-lock", f"--target={DATA}")
        except ResticFailed as error:
            errors = str(error)
    if errors:
        raise BackupError(
            f"cannot restore the backup {backup[:8]}. Check the node's free space, and run "
            f"`edgekube backup verify` to find damaged backups. {errors}"
        )
    root = scratch / Path(DATA).name
    await asyncio.to_thread(_sanitize, root)
    return root


async def _first_pass(restic: Restic, repository: Repository) -> str:
    if parent := repository.access.backup:
        # A damaged parent must not prevent all further backups.
        with suppress(ResticFailed):
            return await restic.run(*_backup_command(repository), f"--parent={parent}")
    return await restic.run(*_backup_command(repository), "--force")


async def _second_pass(
    restic: Restic, repository: Repository, *, directory: Path, freeze: Freeze, since: float
) -> str:
    relay = restic.relay
    restic.uncache_snapshots()
    run = asyncio.create_task(restic.run(*_backup_command(repository), f"--parent={relay.snapshot_id}"))
    try:
        # restic takes seconds to derive its key and to lock the repository. The pods keep running meanwhile.
        await race(asyncio.wait([run]), relay.snapshot_requested.wait())
        if run.done():
            raise BackupError(run.result() or "restic did not use the result of its first pass")
        async with freeze():
            await asyncio.to_thread(_touch_changed_files, directory, since)
            before = await asyncio.to_thread(fingerprint, directory)
            relay.snapshot_released.set()
            unreadable = await run
            if await asyncio.to_thread(has_changed, directory, before):
                raise BackupError(
                    "the volume changed while its pods were frozen. Either a pod has just started, or a "
                    f"process that does not use the claim writes to {directory}"
                )
        return unreadable
    finally:
        await cancel_and_wait(run)
        del run


def _backup_command(repository: Repository) -> tuple[str, ...]:
    now = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(time.monotonic() + repository.clock_offset))
    return ("backup", DATA, f"--host={repository.gateway.volume}", f"--time={now}")


def _touch_changed_files(directory: Path, since: float) -> None:
    """Advance the change time of each file that was written since a time, so that restic reads it again.

    restic skips a file whose times equal those in the parent snapshot. However, only the first write to a
    page through mmap(2) updates the times, and later writes may have followed restic's read.
    """
    for found in walk_beneath(directory):
        about = found.about
        if stat.S_ISREG(about.st_mode) and about.st_ctime >= since:
            times = (about.st_atime_ns, about.st_mtime_ns)
            os.utime(found.name, ns=times, dir_fd=found.parent, follow_symlinks=False)


def _sanitize(root: Path) -> None:
    """Ensure that a snapshot, which a stolen node may have forged, gives a pod no access to this node."""
    if root.is_symlink() or not root.is_dir():
        raise BackupError(f"the backup does not contain the directory {DATA}. Restore another backup")
    remove_devices(root)
