"""Takes one crash-consistent backup of a directory, or restores one.

The directory is normally a snapshot in a disk image. A volume that has no image yet is read while its pods
run, and its backup counts only if no file has changed meanwhile.

Each backup contains the single directory `/data`. It thereby includes the owner and the mode of the
volume's root directory, and an empty volume has a backup too.
"""

import asyncio
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

from edgekube.agent.kubelet.local_volumes.backups.gateway import BackupError, Repository
from edgekube.agent.kubelet.local_volumes.backups.restic import Restic, ResticFailed, open_restic
from edgekube.agent.kubelet.local_volumes.sandbox import DATA, remove_devices
from edgekube.lib.filesystem.changes import fingerprint, has_changed


async def back_up(
    repository: Repository, directory: Path, *, taken_at: int | None, verify: Callable[[], Awaitable[None]]
) -> str:
    """Back up a directory, and return the ID of the backup.

    Args:
        taken_at: The server's Unix time at which the snapshot was taken, or None for a plain directory.
        verify: Raises an error if the directory does not hold the right data.

    Raises:
        EdgekubeError: The backup has failed. The repository then has no new backup.
        OSError: The directory cannot be read.
    """
    await verify()
    date = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(taken_at or server_time(repository)))
    command = ("backup", DATA, f"--host={repository.gateway.volume}", f"--time={date}")
    async with open_restic(repository, directory, is_writable=False) as restic:
        before = await asyncio.to_thread(fingerprint, directory) if taken_at is None else None
        unreadable = await _run_backup(restic, command, parent=repository.access.backup)
        if before is not None and await asyncio.to_thread(has_changed, directory, before):
            raise BackupError(
                "the volume changed during the backup, and it has no disk image from which to take a "
                "snapshot. Fix any other problem of the volume, or stop its pods and try again"
            )
        if unreadable:
            raise BackupError(f"restic cannot read all files of the volume: {unreadable}")
        await verify()
        return await restic.relay.commit()


def server_time(repository: Repository) -> int:
    """Return the server's Unix time."""
    return int(time.monotonic() + repository.clock_offset)


async def restored_bytes(repository: Repository) -> int:
    """Return the size of the selected snapshot with its holes filled, or 0 if restic cannot read it."""
    with tempfile.TemporaryDirectory() as empty, suppress(ResticFailed):  # The restore explains a failure.
        async with open_restic(repository, Path(empty), is_writable=False) as restic:
            return await restic.size_of(repository.access.backup)
    return 0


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


async def _run_backup(restic: Restic, command: tuple[str, ...], *, parent: str) -> str:
    if parent:
        # A damaged parent must not prevent all further backups.
        with suppress(ResticFailed):
            return await restic.run(*command, f"--parent={parent}")
    return await restic.run(*command, "--force")


def _sanitize(root: Path) -> None:
    """Ensure that a snapshot, which a stolen node may have forged, gives a pod no access to this node."""
    if root.is_symlink() or not root.is_dir():
        raise BackupError(f"the backup does not contain the directory {DATA}. Restore another backup")
    remove_devices(root)
