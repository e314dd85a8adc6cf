"""Find the snapshot from which a damaged server can recover, and describe how to restore it."""

import shlex
from contextlib import suppress

from edgekube.config.paths import ServerPaths
from edgekube.lib.filesystem.checked import DamagedFile
from edgekube.lib.filesystem.mirrored import read_mirrored
from edgekube.lib.problems import Problem
from edgekube.snapshots.archive import SnapshotContent, read_key
from edgekube.snapshots.folder import SavedSnapshot, read_verified, saved_snapshots
from edgekube.store.base import StoreError


def restore_problem(paths: ServerPaths, message: str, *, reason: str = "StoreDamaged") -> Problem:
    """Return a problem whose remedy is to restore the newest intact snapshot.

    The command works whether the server is running, restarting or stopped. If there is no intact snapshot,
    the command starts an empty cluster. This function reads and decrypts snapshots, so it blocks.

    Args:
        paths: The paths of the server's files.
        message: What is wrong.
    """
    flags = ("--data-dir", str(paths.root.absolute()), "--restart")
    if (newest := newest_intact(paths)) is None:
        return Problem(
            reason=reason,
            message=message,
            remedy=(
                f"There is no intact snapshot in {paths.snapshots}. If you saved a snapshot elsewhere, run "
                "the following command with that file in place of --empty. With --empty, all objects are "
                "lost, all pods stop and every node must join again. The damaged database and the data in "
                "volumes are kept. To start again with an empty cluster, run:"
            ),
            command=shlex.join(("sudo", "edgekube", "snapshot", "restore", "--empty", *flags)),
        )
    snapshot, _ = newest
    return Problem(
        reason=reason,
        message=message,
        remedy=(
            f"The newest intact snapshot is {snapshot.path.name}, taken at {snapshot.created}. Restoring it "
            "loses all later changes to objects, and nodes that joined later must join again. The data in "
            "volumes is kept. To restore it, run:"
        ),
        command=shlex.join(
            ("sudo", "edgekube", "snapshot", "restore", str(snapshot.path.absolute()), *flags)
        ),
    )


def newest_intact(paths: ServerPaths) -> tuple[SavedSnapshot, SnapshotContent] | None:
    """Return the newest snapshot of this server's cluster that verifies, or None if there is none."""
    try:
        key = read_key(paths.snapshot_key)
    except StoreError:
        return None
    # After `snapshot restore --force`, the directory also holds snapshots of the previous cluster.
    authority = None
    with suppress(OSError, DamagedFile):
        authority = read_mirrored(paths.api_authority)
    name = paths.api_authority.relative_to(paths.root).as_posix()
    for snapshot in reversed(saved_snapshots(paths.snapshots)):
        content = read_verified(snapshot.path, key)
        if content is not None and authority in {None, content.files.get(name)}:
            return snapshot, content
    return None
