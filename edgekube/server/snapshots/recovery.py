"""Recover a server from damaged files, and describe how to restore a snapshot if its store is damaged."""

import asyncio
import shlex
from contextlib import suppress

import msgspec

from edgekube.apiserver.store.base import StoreError
from edgekube.config.paths import ServerPaths
from edgekube.lib.filesystem.checked import DamagedFile, mirror_exists, remove_mirrored
from edgekube.lib.filesystem.files import write_atomic
from edgekube.lib.problems import Problem, ProblemError, Problems
from edgekube.server.security import ca_rotation, server_files
from edgekube.server.security.secrets_encryption import encode_configuration
from edgekube.server.snapshots.archive import SnapshotContent, read_key, seal_snapshot
from edgekube.server.snapshots.folder import SavedSnapshot, read_verified, saved_snapshots
from edgekube.server.snapshots.restore import complete_restore, has_backup_key

CHECK_INTERVAL_SECONDS = 600.0
REPLACEABLE_FILES = {
    "admin-token": "It was replaced by a new token",
    "node-token": "It was replaced by a new token",
    server_files.SUCCESSION: "If this server has replaced another one, keep that one turned off",
    server_files.ROTATION: "If a CA rotation was in progress, run `edgekube admin certificate check`",
    **dict.fromkeys(
        server_files.HISTORY_FILES, "Nodes that missed a CA rotation must now join again with a token"
    ),
    **dict.fromkeys(
        server_files.REVOCATION_FILES,
        "Restoring an older snapshot can now bring back nodes, users and join tokens that were removed",
    ),
}
"""The files without which the server can start, with the consequence of losing each one."""


def recover_files(paths: ServerPaths, problems: Problems) -> None:
    """Complete an interrupted restore, and repair the server's files. Call this before the server starts.

    A file is repaired from its second copy. If a key has lost both copies, it is taken from the newest intact
    snapshot, which leaves the store unchanged.

    Raises:
        ProblemError: The cluster has data, and one of its keys cannot be recovered.
        OSError, StoreError: A file cannot be written.
    """
    try:
        if complete_restore(paths):
            problems.repaired("RestoreCompleted", "completed a snapshot restore that had been interrupted")
    except DamagedFile as error:
        message = f"an interrupted snapshot restore cannot be completed, because {error}"
        raise ProblemError(restore_problem(paths, message, reason="RestoreInterrupted")) from error
    damaged = server_files.repair_files(paths.root, server_files.FILES, problems=problems)
    for name in REPLACEABLE_FILES.keys() & damaged:
        remove_mirrored(paths.root / name)
        problems.repaired(
            "FileLost", f"{paths.root / name} and its second copy were damaged. {REPLACEABLE_FILES[name]}"
        )
    if lost := [
        name for name in _required_files(paths) if name in damaged or not (paths.root / name).exists()
    ]:
        _recover_from_snapshot(paths, lost, problems=problems)
    _move_snapshots_to_new_keys(paths)


def _move_snapshots_to_new_keys(paths: ServerPaths) -> None:
    """During a CA rotation, give the saved snapshots the new CAs and encrypt them with the new key.

    They then stay usable, and restoring one cannot bring back a key that was stolen.
    """
    rotation = ca_rotation.load(paths.root)
    if rotation is None or rotation.signing != rotation.new or server_files.BACKUP_KEY not in rotation.old:
        return
    old_key, new_key = (
        bytes.fromhex(files[server_files.BACKUP_KEY].decode()) for files in (rotation.old, rotation.new)
    )
    identity = {name: data for name, data in rotation.new.items() if name in server_files.IDENTITY_FILES}
    for snapshot in saved_snapshots(paths.snapshots):
        if (content := read_verified(snapshot.path, old_key)) is None:
            continue
        if rotation.belongs_to(content.files.get(ca_rotation.SERVER_CA, b"")):
            content = msgspec.structs.replace(content, files=content.files | identity)
        # A full disk must not stop the server. It reports the snapshot as having another key.
        with suppress(OSError):
            write_atomic(snapshot.path, seal_snapshot(content, new_key))


async def keep_files_repaired(paths: ServerPaths, problems: Problems) -> None:
    """Repair the keys of a running server until canceled, so that damage does not accumulate.

    An identity file that has lost both copies is written again from memory.
    """
    identity = server_files.read_identity_files(paths.root)
    while True:
        await asyncio.sleep(CHECK_INTERVAL_SECONDS)
        # The other files can be written by a thread at any time, and a repair could undo such a write.
        server_files.repair_files(paths.root, server_files.CONSTANT_FILES, problems=problems)
        for name in identity.keys() - server_files.read_identity_files(paths.root).keys():
            server_files.write_file(paths.root, name, identity[name])
            problems.repaired(
                "FileRepaired", f"{paths.root / name} and its second copy were lost, and were written again"
            )


def _required_files(paths: ServerPaths) -> list[str]:
    """Return the names of the files that must not be created again. A new cluster has none."""
    has_etcd = (paths.etcd / "member").exists()
    if not (
        has_etcd or mirror_exists(paths.name) or paths.store.exists() or saved_snapshots(paths.snapshots)
    ):
        return []
    identity = (name for name in server_files.IDENTITY_FILES if name not in REPLACEABLE_FILES)
    names = (*identity, server_files.ENCRYPTION_CONFIG)
    has_peers = has_etcd or (paths.tls / "peer.crt").exists()
    replica_files = tuple(f"tls/{name}-ca." for name in server_files.REPLICA_AUTHORITIES)
    return [name for name in names if has_peers or not name.startswith(replica_files)]


def _recover_from_snapshot(paths: ServerPaths, names: list[str], *, problems: Problems) -> None:
    newest = newest_intact(paths)
    files = {}
    if newest is not None:
        _, content = newest
        files = content.files | {server_files.ENCRYPTION_CONFIG: encode_configuration(content.keys)}
    if newest is None or not set(names) <= files.keys():
        raise ProblemError(_key_lost(paths, [name for name in names if name not in files]))
    snapshot, _ = newest
    # The history of the CAs comes first, because its absence alone does not start a recovery.
    history = [
        name for name in server_files.HISTORY_FILES if name in files and not mirror_exists(paths.root / name)
    ]
    for name in (*history, *names):
        server_files.write_file(paths.root, name, files[name])
        problems.repaired(
            "FileRepaired", f"{paths.root / name} and its second copy were recovered from {snapshot.path}"
        )


def _key_lost(paths: ServerPaths, names: list[str]) -> Problem:
    """Return the problem for files that no readable snapshot contains, with a command if one can help."""
    variant = ""
    if saved_snapshots(paths.snapshots) and not has_backup_key(paths):
        variant = "SnapshotKeyLost"
    elif names == [server_files.ENCRYPTION_CONFIG] and not mirror_exists(paths.member):
        variant = "Empty"
    return Problem(
        reason="KeyLost",
        message=f"these files in {paths.root} are missing or damaged, and so are their second copies: "
        f"{', '.join(names)}. No intact snapshot contains them, and new ones would not work with the "
        "cluster's nodes and data",
        variant=variant,
        values={
            "snapshots": str(paths.snapshots),
            "key": str(paths.backup_key.absolute()),
            "command": _restore_command(paths, "--empty"),
        },
    )


def _restore_command(paths: ServerPaths, source: str, *, force: bool = False) -> str:
    flags = ("--data-dir", str(paths.root.absolute()), "--restart", *(["--force"] if force else []))
    return shlex.join(("sudo", "edgekube", "backup", "restore", source, *flags))


def restore_problem(
    paths: ServerPaths, message: str, *, reason: str = "StoreDamaged", force: bool = False
) -> Problem:
    """Return a problem whose remedy is to restore the newest intact snapshot.

    The command works whether the server is running, restarting or stopped. If there is no intact snapshot,
    the command starts an empty cluster. This function reads and decrypts snapshots, so it blocks.

    Args:
        paths: The paths of the server's files.
        message: What is wrong.
        force: Whether the command needs `--force`.
    """
    if (newest := newest_intact(paths)) is None:
        return Problem(
            reason=reason,
            message=message,
            variant="NoSnapshot",
            values={
                "snapshots": str(paths.snapshots),
                "command": _restore_command(paths, "--empty", force=force),
            },
        )
    snapshot, _ = newest
    return Problem(
        reason=reason,
        message=message,
        values={
            "snapshot": snapshot.path.name,
            "created": str(snapshot.created),
            "command": _restore_command(paths, str(snapshot.path.absolute()), force=force),
        },
    )


def newest_intact(paths: ServerPaths) -> tuple[SavedSnapshot, SnapshotContent] | None:
    """Return the newest snapshot of this server's cluster that verifies, or None if there is none."""
    try:
        key = read_key(paths.backup_key)
    except StoreError:
        return None
    # After `backup restore --force`, the directory also holds snapshots of the previous cluster.
    name = "tls/server-ca.crt"
    authority = None
    with suppress(OSError, DamagedFile):
        authority = server_files.read_file(paths.root, name)
    for snapshot in reversed(saved_snapshots(paths.snapshots)):
        content = read_verified(snapshot.path, key)
        if content is not None and authority in {None, content.files.get(name)}:
            return snapshot, content
    return None
