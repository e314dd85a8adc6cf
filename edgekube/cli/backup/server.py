"""Export and restore the server's state, and list its backups without a running cluster.

A restore needs a stopped server, and can stop and start it.
"""

# ruff: noqa: PLC0415 - the server's modules need Linux

import argparse
import asyncio
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from edgekube.api.edge.backups import SERVER_BACKUP_PATH, Backup, BackupConfiguration, BackupList
from edgekube.cli.backup.catalog import (
    SERVER,
    list_backups,
    open_backup_session,
    require_complete,
    select_named,
    short_id,
)
from edgekube.cli.backup.configure import KEY_REMINDER, read_configuration
from edgekube.cli.backup.destination import add_destination_options, read_destination, read_secret
from edgekube.cli.commands import BY_NAME, build_parser
from edgekube.cli.confirmation import add_yes, confirm
from edgekube.cli.hints import sudo_command_line
from edgekube.cli.machine.server_directory import add_server_directory, server_directory
from edgekube.cli.parsing import UsageError, describe
from edgekube.cli.progress import Progress
from edgekube.cli.terminal import warn
from edgekube.config.paths import ServerPaths
from edgekube.lib.clock import parse_time
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.checked import mirror_exists
from edgekube.lib.filesystem.files import write_atomic

FROM_HINT = "To read a destination without a running server, add --from DESTINATION"
MEMORY_FOLDER = "/dev/shm"  # noqa: S108 - holds a private directory, so that the key is not written to a disk


def add_export(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube backup export` and add its arguments."""
    describe(
        parser,
        """
        The encrypted file holds the cluster's objects, keys and certificates. It needs no destination. For
        the data in volumes, use `edgekube volume export`.
        """,
        examples="""
        # Save the server's state on this computer
        edgekube backup export cluster.snapshot
        """,
    )
    parser.add_argument("file", type=Path, help="the file to write, in an existing directory")
    add_yes(parser)


def add_sources(parser: argparse.ArgumentParser) -> None:
    """Add the options that `read_without_server` reads."""
    add_destination_options(parser, "--from")
    add_server_directory(parser)


def add_restore_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that `restore_server` reads."""
    add_sources(parser)
    parser.add_argument(
        "--empty",
        action="store_true",
        help="replace the cluster's state with an empty one, and keep its keys",
    )
    _add_restart(parser)
    parser.add_argument(
        "--force",
        action="store_true",
        help=(
            "replace the server's data even if it belongs to another cluster than the snapshot, or if the "
            "other servers do not respond, or restore into an empty external etcd"
        ),
    )
    parser.add_argument(
        "--remove-node",
        action="append",
        default=[],
        metavar="NAME",
        help=(
            "on a new machine, refuse this node, which was removed from the cluster after the snapshot "
            "was saved (default: none)"
        ),
    )
    parser.add_argument(
        "--keep-tokens",
        action="store_true",
        help=(
            "on a new machine, keep the snapshot's join tokens valid, even those that were deleted or "
            "used up later"
        ),
    )


def add_undo(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube backup undo` and add its arguments."""
    describe(
        parser,
        """
        Run this command as root on the server. The server must be stopped, unless you pass `--restart`.
        """,
        examples="""
        # Undo the last restore
        sudo edgekube backup undo --restart
        """,
    )
    _add_restart(parser)
    parser.add_argument("--force", action="store_true", help="continue if the other servers do not respond")
    add_server_directory(parser)


def _add_restart(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--restart",
        action="store_true",
        help="stop the server first if it is running, and start it afterward",
    )


def run_export(options: argparse.Namespace) -> None:
    """Save a new snapshot in a file."""
    file: Path = options.file
    if not file.absolute().parent.is_dir():
        # Do not create the folder. If a USB drive is not mounted, the snapshot would end up on the SD card.
        raise UsageError(
            f"{file}: there is no folder {file.absolute().parent}. Mount the disk or create the folder"
        )
    if file.is_dir():
        raise UsageError(f"{file} is a folder. Specify a file name")
    if file.exists():
        confirm(options, f"The file {file} exists and will be replaced.")
    with open_backup_session(options) as session, Progress("Downloading the snapshot"):
        data = session.client.request("GET", SERVER_BACKUP_PATH)
    with Progress(f"Writing {file}"):
        write_atomic(options.file, data)
    print(f"saved {len(data)} bytes to {options.file}")
    print(KEY_REMINDER)


def _require_local(options: argparse.Namespace) -> None:
    names_cluster = any(getattr(options, name, "") for name in ("context", "cluster", "server"))
    if names_cluster or sys.platform != "linux":
        raise UsageError("this command needs the server's files. Run it with sudo there, without --context")


def server_paths(options: argparse.Namespace) -> ServerPaths:
    """Return the paths of the server on this machine. Raise UsageError if the options select another."""
    _require_local(options)
    return ServerPaths(server_directory(options.data_dir, options.kubeconfig))


def _read_key(options: argparse.Namespace) -> str:
    if options.key_file:
        return read_secret(options.key_file)
    paths = server_paths(options)
    from edgekube.server.snapshots import archive, restore

    if not restore.has_backup_key(paths):
        raise UsageError(
            "this machine has no backup key. Pass the output of `edgekube backup key` with --key-file"
        )
    return archive.read_key(paths.backup_key).hex()


def read_without_server(options: argparse.Namespace, key: str = "") -> list[Backup]:
    """Return the backups at the destination of `--from`, or else the snapshots on this machine."""
    if options.destination and sys.platform == "linux":
        from edgekube.server.backups.destination import Repositories, use_destination

        return asyncio.run(
            use_destination(read_destination(options), key or _read_key(options), work=Repositories.backups)
        )
    paths = server_paths(options)
    from edgekube.server.snapshots.folder import local_backups

    if not any(paths.root.iterdir()):  # Unlike a glob, this fails if the directory cannot be read.
        raise UsageError(f"{paths.root} holds no server. Select a destination with --from")
    return local_backups(paths)


def select_server_backup(name: str, listed: BackupList, *, before: float | None) -> Backup:
    """Return the newest backup of the server that a name selects."""
    # The order within each place is reliable even if the clock was wrong.
    newest = {
        bool(each.path): each
        for each in select_named(name, listed).backups
        if not each.volume and (before is None or parse_time(each.time) <= before)
    }
    if not newest:
        require_complete(listed)
        raise UsageError(
            f'"{name}" selects no backup of the server. To restore a volume, omit the options for the server'
        )
    return max(newest.values(), key=lambda each: each.time)


def restore_server(options: argparse.Namespace) -> None:
    """Replace the state of the server on this machine with a file, a backup or an empty state."""
    _require_local(options)
    from edgekube.cli.backup import takeover

    if options.empty:
        return _restore_file(options, None, key_file=None, source="an empty state")
    name = options.backup or options.name or SERVER
    with tempfile.TemporaryDirectory(dir=MEMORY_FOLDER) as folder:
        key = _read_key(options) if options.key_file or options.destination else ""
        key_file = Path(options.key_file) if options.key_file else None
        if key_file and (options.key_file == "-" or not key_file.is_file()):
            # A pipe can be read only once.
            key_file = Path(folder, "key")
            key_file.write_text(key)
        if name == SERVER and not options.destination and takeover.applies(options.data_dir):
            return takeover.run(options, key_file)
        paths = server_paths(options)
        if not options.destination and ("/" in name or Path(name).is_file()):
            return _restore_file(options, Path(name), key_file=key_file, source=name)
        listed = BackupList(items=tuple(read_without_server(options, key)))
        access = BackupConfiguration()
        if options.destination:
            access = BackupConfiguration(destination=read_destination(options), key=key)
        elif name not in (each.id for each in listed.items):
            listed, access = _with_configured_destination(paths, listed)
        backup = select_server_backup(name, listed, before=options.before)
        if listed.error:
            warn(f"only local snapshots were considered: {listed.error}")
        file = Path(backup.path or Path(folder, short_id(backup)))
        if not backup.path:
            file.write_bytes(_download(access, backup))
        return _restore_file(
            options, file, key_file=key_file, source=f"the backup {short_id(backup)} from {backup.time}"
        )


def _with_configured_destination(
    paths: ServerPaths, local: BackupList
) -> tuple[BackupList, BackupConfiguration]:
    """Add the backups at the destination, whose credentials only a running server can provide."""
    try:
        with open_backup_session(
            argparse.Namespace(kubeconfig=str(paths.kubeconfig), namespace="")
        ) as session:
            return list_backups(session), read_configuration(session)
    except EdgekubeError as error:
        return BackupList(items=local.items, error=f"{error}\n{FROM_HINT}"), BackupConfiguration()


def _download(access: BackupConfiguration, backup: Backup) -> bytes:
    from edgekube.server.backups.destination import use_destination

    with Progress("Downloading the backup"):
        return asyncio.run(
            use_destination(
                access.destination, access.key, work=lambda each: each.download_snapshot(backup.id)
            )
        )


def _restore_file(
    options: argparse.Namespace, file: Path | None, *, key_file: Path | None, source: str
) -> None:
    """Restore a snapshot, or an empty state if `file` is None. Messages refer to it as `source`."""
    from edgekube.lib.filesystem.checked import remove_mirrored
    from edgekube.server.ha import migration
    from edgekube.server.snapshots import archive, restore
    from edgekube.server.snapshots.server_lock import exclusive_use

    paths = server_paths(options)
    with ExitStack() as stack:
        with Progress("Reading the snapshot"):
            snapshot = stack.enter_context(
                restore.empty_snapshot(paths)
                if file is None
                else restore.decrypt_snapshot(paths, file, key_file)
            )
        _require_other_servers(paths, options)
        with Progress("Waiting for the server to stop"):
            stack.enter_context(exclusive_use(paths, stop_server=options.restart))
        # An interrupted restore must not be mistaken for the previous state. If it cannot be completed, this
        # restore replaces it.
        with suppress(EdgekubeError):
            restore.complete_restore(paths)
        member = migration.prepare_restore(paths, force=options.force)
        replaced = restore.check(paths, snapshot.state, force=options.force or file is None)
        admitted = restore.admitted_by(snapshot)
        is_new = restore.is_new_machine(paths, snapshot)
        if unknown := set(options.remove_node).difference(admitted.boards):
            raise UsageError(
                f"--remove-node: these nodes are not in the snapshot {source}: {', '.join(sorted(unknown))}"
            )
        if paths.store.exists():
            print(
                f"replacing the state of the cluster in {paths.root} ({replaced}) with {source}", flush=True
            )
        if restore.predates_rotation(paths, snapshot):
            print("The snapshot is from before a CA rotation, so the server keeps its current CAs and keys.")
        tokens = admitted.tokens if is_new and not options.keep_tokens else ()
        revoked = restore.Admitted(options.remove_node, tokens)
        if file is None:
            # A server with an empty store makes the token in this file valid, even if it had been revoked.
            remove_mirrored(paths.node_token)
            print(f"The server will write a new join token to {paths.node_token}.")
        with Progress("Restoring the snapshot"):
            restore.restore_snapshot(paths, snapshot, revoked=revoked, member=member)
        _stop_other_servers(paths)
    if is_new:
        print("Keep the old server turned off. Otherwise, apps run twice, and their changes are not merged.")
        _print_admitted([name for name in admitted.boards if name not in options.remove_node], tokens)
    print(f"restored {source} into {paths.root}.")
    if snapshot.key and restore.has_backup_key(paths) and snapshot.key != archive.read_key(paths.backup_key):
        print(f"This server uses another key for new backups. {KEY_REMINDER}")
    if mirror_exists(paths.member):
        print("Do not restore on any other server. The other servers copy their state from this one.")
    if restore.pre_restore_file(paths).exists():
        print(
            "To return to the previous state, run: "
            f"{sudo_command_line('backup', 'undo', '--data-dir', str(paths.root), '--restart')}"
        )
    _start_server(paths, options)


def _require_other_servers(paths: ServerPaths, options: argparse.Namespace) -> None:
    from edgekube.server.ha import superseding

    if mirror_exists(paths.member) and not options.force:
        asyncio.run(superseding.require_reachable(paths))


def _stop_other_servers(paths: ServerPaths) -> None:
    from edgekube.server.ha import superseding

    if not mirror_exists(paths.member):
        return
    with Progress("Stopping the other servers"):
        remaining = asyncio.run(superseding.stop_other_servers(paths))
    if remaining:
        warn(
            f"the servers at {', '.join(remaining)} have not confirmed the restore. Keep them stopped until "
            "this server runs, because any changes that they accept are lost"
        )


def _print_admitted(boards: Sequence[str], tokens: Sequence[str]) -> None:
    if tokens:
        print(
            "The snapshot's join tokens are revoked, because this machine cannot know which of "
            "them were used up. To create a new one, run: edgekube token add"
        )
    if boards:
        print(f"The snapshot allows these boards to connect: {', '.join(boards)}")
        print(
            "If one of these boards was removed from the cluster after the snapshot was saved, "
            "restore again with --remove-node NAME."
        )


def run_undo(options: argparse.Namespace) -> None:
    """Return to the state from before the last restore."""
    paths = server_paths(options)
    from edgekube.server.ha import migration
    from edgekube.server.snapshots import restore
    from edgekube.server.snapshots.server_lock import exclusive_use

    _require_other_servers(paths, options)
    with exclusive_use(paths, stop_server=options.restart):
        restore.complete_restore(paths)
        backup = restore.pre_restore_file(paths)
        if not backup.exists():
            raise UsageError(f"{backup}: no such file. There is no restore to undo in {paths.root}")
        print(
            f"replacing the state of the cluster in {paths.root} with the state from before the last restore",
            flush=True,
        )
        member = migration.prepare_restore(paths)
        snapshot = restore.pre_restore_snapshot(paths)
        with Progress("Restoring the previous state"):
            restore.restore_snapshot(paths, snapshot, revoked=restore.Admitted(), member=member)
        _stop_other_servers(paths)
    print(f"the state from before the last restore is back in {paths.root}.")
    _start_server(paths, options)


def _start_server(paths: ServerPaths, options: argparse.Namespace) -> None:
    """With `--restart`, start the server in the way in which it was last started, and wait for it."""
    if not options.restart:
        print("Now start the server.")
        return
    from edgekube.cli.machine import up
    from edgekube.config import saved_options
    from edgekube.install import settings, systemd, units
    from edgekube.install.local import installation

    root = paths.root.resolve()
    installed = settings.in_effect() if installation.is_installed() else settings.Settings()
    data_dir = paths.root.absolute().parent
    if settings.SERVER in installed.services and (installed.data_dir / settings.SERVER).resolve() == root:
        with Progress("Starting the server"):
            systemd.RestartUnit(units.unit_name(settings.SERVER)).apply()
        print("The server is running again.")
    elif root.name != settings.SERVER or not mirror_exists(data_dir / saved_options.FILE):
        print("Now start the server, unless a supervisor restarts it.")
    else:
        up.run(build_parser(BY_NAME["up"]).parse([f"--data-dir={data_dir}"]))
