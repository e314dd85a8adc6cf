"""Implement `edgekube snapshot`, which saves and restores the cluster's state.

A snapshot is saved from a running cluster. A restore needs a stopped server, and can stop and start it.
"""

import argparse
import os
from contextlib import ExitStack, suppress
from pathlib import Path

from edgekube.cli.commands import LINUX, Command
from edgekube.cli.hints import sudo_command_line
from edgekube.cli.lab import LABS
from edgekube.cli.output import print_table
from edgekube.cli.parsing import UsageError, describe
from edgekube.cli.progress import Progress
from edgekube.cli.session import kubeconfig_files, local_kubeconfig, open_server_session
from edgekube.config.paths import RUN, SCHEDULED_SNAPSHOTS_PATH, SNAPSHOT_KEY_PATH, SNAPSHOT_PATH, ServerPaths
from edgekube.lib.errors import EdgekubeError

SUBCOMMANDS = (
    Command("save", "save the cluster's state while the server runs"),
    Command("restore", "replace the cluster's state with a snapshot", needs=LINUX),
    Command("undo", "return to the state from before the last restore", needs=LINUX),
    Command("list", "list the snapshots on the server"),
    Command("prune", "delete old and damaged snapshots from the server"),
    Command("key", "print the key that encrypts snapshots"),
    Command("new-key", "replace a lost snapshot key", needs=LINUX),
)


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube snapshot`."""
    describe(
        parser,
        """
        A snapshot holds the cluster's objects, keys and certificates in one encrypted file. It does not
        hold the data in volumes or container images.

        The server also saves snapshots by itself, on its own disk. Keep a copy and the snapshot key on
        another machine.
        """,
        examples="""
        # Back up the cluster and the key of its snapshots
        edgekube snapshot save cluster.snapshot
        edgekube snapshot key > snapshot.key

        # Restore that backup on the server
        sudo edgekube snapshot restore cluster.snapshot --restart
        """,
    )


def add_save(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube snapshot save` and add its arguments."""
    describe(
        parser,
        """
        The file is encrypted. To restore it on another machine, you also need the output of `edgekube
        snapshot key`.

        Without a file, the server adds a snapshot to those on its own disk, provided that data has changed
        since the last one.
        """,
        examples="""
        # Save a snapshot on this computer
        edgekube snapshot save cluster.snapshot

        # Save a snapshot on the server
        edgekube snapshot save
        """,
    )
    parser.add_argument("file", nargs="?", type=Path, help="the file to write, in an existing directory")


def add_restore(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube snapshot restore` and add its arguments."""
    describe(
        parser,
        """
        Run this command as root on the server. The server must be stopped, unless you pass `--restart`.
        Pods keep running during the restore, and the data in volumes does not change.

        The previous state is kept, so `edgekube snapshot undo` can return to it.
        """,
        examples="""
        # Restore a snapshot on the server that saved it
        sudo edgekube snapshot restore cluster.snapshot --restart

        # Restore it on a new machine
        sudo edgekube snapshot restore cluster.snapshot --key-file snapshot.key --data-dir /var/lib/edgekube
        """,
    )
    parser.add_argument(
        "file", nargs="?", type=Path, help="the snapshot file. It is required unless you pass `--empty`"
    )
    parser.add_argument(
        "--key-file",
        type=Path,
        metavar="FILE",
        help="a file with the output of `edgekube snapshot key` (default: this server's key)",
    )
    parser.add_argument(
        "--empty",
        action="store_true",
        help="replace the cluster's state with an empty one, and keep its keys",
    )
    add_restore_options(parser)


def add_restore_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that `restore_file` reads."""
    _add_restart(parser)
    parser.add_argument(
        "--force",
        action="store_true",
        help=(
            "replace the server's data even if it belongs to another cluster than the snapshot, or "
            "restore into an empty external etcd"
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
    _add_server_selection(parser)


def add_undo(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube snapshot undo` and add its arguments."""
    describe(
        parser,
        """
        Run this command as root on the server. The server must be stopped, unless you pass `--restart`.
        """,
        examples="""
        # Undo the last restore
        sudo edgekube snapshot undo --restart
        """,
    )
    _add_restart(parser)
    _add_server_selection(parser)


def add_list(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube snapshot list`."""
    describe(
        parser,
        """
        The list shows the snapshots on the disk of the server that you are connected to. With several
        servers, each has its own.
        """,
        examples="""
        # List the snapshots with their locations and sizes
        edgekube snapshot list
        """,
    )


def add_prune(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube snapshot prune` and add its arguments."""
    describe(
        parser,
        """
        The command affects only the server that you are connected to. It never deletes the last intact
        snapshot.
        """,
        examples="""
        # Keep only the newest snapshot
        edgekube snapshot prune --snapshot-retention 1
        """,
    )
    parser.add_argument(
        "--snapshot-retention",
        type=int,
        metavar="NUMBER",
        help="the number of snapshots to keep, at least 1 (default: the server's setting)",
    )


def add_key(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube snapshot key`."""
    describe(
        parser,
        """
        You need this key to restore a snapshot on another machine. Store it apart from the snapshots,
        because both together give full access to the cluster. A CA rotation replaces the key.
        """,
        examples="""
        # Save the key in a file
        edgekube snapshot key > snapshot.key
        """,
    )


def add_new_key(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube snapshot new-key` and add its arguments."""
    describe(
        parser,
        """
        Run this command as root on the server if its snapshot key is missing or damaged. It refuses to
        replace an intact key. The new key cannot decrypt earlier snapshots.
        """,
        examples="""
        # Create a new key
        sudo edgekube snapshot new-key
        """,
    )
    _add_server_selection(parser)


def _add_server_selection(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--data-dir",
        type=Path,
        metavar="DIR",
        help=(
            "the cluster's data directory (default: that of the current kubeconfig, or of the only "
            "cluster on this machine)"
        ),
    )
    parser.add_argument(
        "--kubeconfig",
        default="",
        metavar="FILE",
        help="select the server whose data directory holds this kubeconfig (default: your kubeconfig)",
    )


def _add_restart(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--restart",
        action="store_true",
        help="stop the server first if it is running, and start it afterward",
    )


def run_key(options: argparse.Namespace) -> int:
    """Print the key that encrypts snapshots."""
    with open_server_session(options) as session:
        print(session.client.request("GET", SNAPSHOT_KEY_PATH).decode(), end="")
    return 0


def run_prune(options: argparse.Namespace) -> int:
    """Delete the server's old and damaged snapshots."""
    with open_server_session(options) as session:
        body = {"retention": options.snapshot_retention}
        for name in session.client.send("POST", SCHEDULED_SNAPSHOTS_PATH, body)["deleted"]:
            print(f'snapshot "{name}" deleted')
    return 0


def run_list(options: argparse.Namespace) -> int:
    """List the server's snapshots."""
    with open_server_session(options) as session:
        found = session.get(SCHEDULED_SNAPSHOTS_PATH)["snapshots"]
    columns = ["NAME", "LOCATION", "SIZE", "CREATED"]
    print_table(columns, [[str(each[column.lower()]) for column in columns] for each in found])
    return 0


def run_save(options: argparse.Namespace) -> int:
    """Save a snapshot to a file, or on the server."""
    if options.file is not None:
        return _save(options)
    with open_server_session(options) as session, Progress("Saving the snapshot"):
        location = session.client.send("POST", SNAPSHOT_PATH, {})["location"]
    print(f"the cluster's current data is saved on the server in {location}")
    return 0


def run_restore(options: argparse.Namespace) -> int:
    """Replace the cluster's state with a snapshot or with an empty state."""
    if options.empty and options.file is not None:
        raise UsageError("--empty replaces the file in: edgekube snapshot restore FILE")
    if options.file is None and not options.empty:
        raise UsageError("specify the file: edgekube snapshot restore FILE")
    return restore_file(
        options, options.file, key_file=options.key_file, source=str(options.file or "an empty state")
    )


def _save(options: argparse.Namespace) -> int:
    from edgekube.lib.filesystem.files import write_atomic  # noqa: PLC0415 - only needed here

    file: Path = options.file
    if not file.absolute().parent.is_dir():
        # Do not create the folder. If a USB drive is not mounted, the snapshot would end up on the SD card.
        raise UsageError(
            f"{file}: there is no folder {file.absolute().parent}. Mount the disk or create the folder"
        )
    if file.is_dir():
        raise UsageError(f"{file} is a folder. Specify a file name")
    with open_server_session(options) as session, Progress("Downloading the snapshot"):
        data = session.client.request("GET", SNAPSHOT_PATH)
    with Progress(f"Writing {file}"):
        write_atomic(options.file, data)
    print(f"saved {len(data)} bytes to {options.file}")
    print(
        "The snapshot is encrypted. To restore it on another machine you also need the output "
        "of `edgekube snapshot key`, so store that in a separate place."
    )
    return 0


def run_new_key(options: argparse.Namespace) -> int:
    """Create a snapshot key if the existing one is lost."""
    from edgekube.lib.filesystem.checked import DamagedFile  # noqa: PLC0415
    from edgekube.server.security import server_files  # noqa: PLC0415 - needs Linux

    root = server_directory(options.data_dir, options.kubeconfig)
    try:
        server_files.read_file(root, server_files.SNAPSHOT_KEY)
    except (FileNotFoundError, DamagedFile):
        key = server_files.SECRET_FILES[server_files.SNAPSHOT_KEY]()
        server_files.write_file(root, server_files.SNAPSHOT_KEY, key)
        print("created a new snapshot key. Store the output of `edgekube snapshot key` in a separate place.")
        return 0
    raise UsageError(f"the snapshot key in {root} is not lost, and existing snapshots need it")


def restore_file(
    options: argparse.Namespace, file: Path | None, *, key_file: Path | None, source: str
) -> int:
    """Restore a snapshot, or an empty state if `file` is None. Messages refer to it as `source`."""
    from edgekube.lib.filesystem.checked import remove_mirrored  # noqa: PLC0415
    from edgekube.server.ha import migration  # noqa: PLC0415
    from edgekube.server.snapshots import restore  # noqa: PLC0415 - needs Linux
    from edgekube.server.snapshots.server_lock import exclusive_use  # noqa: PLC0415

    paths = ServerPaths(server_directory(options.data_dir, options.kubeconfig))
    with ExitStack() as stack:
        with Progress("Reading the snapshot"):
            snapshot = stack.enter_context(
                restore.empty_snapshot(paths)
                if file is None
                else restore.decrypt_snapshot(paths, file, key_file)
            )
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
    if tokens:
        print(
            "The snapshot's join tokens are revoked, because this machine cannot know which of "
            "them were used up. To create a new one, run: edgekube token add"
        )
    if is_new and (boards := [name for name in admitted.boards if name not in options.remove_node]):
        print(f"The snapshot allows these boards to connect: {', '.join(boards)}")
        print(
            "If one of these boards was removed from the cluster after the snapshot was saved, "
            "restore again with --remove-node NAME."
        )
    print(f"restored {source} into {paths.root}.")
    if paths.member.exists():
        print("Do not restore on any other server. The other servers copy their state from this one.")
    if restore.pre_restore_file(paths).exists():
        print(
            "To return to the previous state, run: "
            f"{sudo_command_line('snapshot', 'undo', '--data-dir', str(paths.root), '--restart')}"
        )
    return _start_server(paths) if options.restart else _ask_to_start_server()


def run_undo(options: argparse.Namespace) -> int:
    """Return to the state from before the last restore."""
    from edgekube.server.ha import migration  # noqa: PLC0415
    from edgekube.server.snapshots import restore  # noqa: PLC0415 - needs Linux
    from edgekube.server.snapshots.server_lock import exclusive_use  # noqa: PLC0415

    paths = ServerPaths(server_directory(options.data_dir, options.kubeconfig))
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
    print(f"the state from before the last restore is back in {paths.root}.")
    return _start_server(paths) if options.restart else _ask_to_start_server()


def _ask_to_start_server() -> int:
    print("Now start the server.")
    return 0


def _start_server(paths: ServerPaths) -> int:
    """Start the server in the way in which it was last started, and wait for it."""
    from edgekube.cli.machine import up  # noqa: PLC0415 - needs Linux
    from edgekube.config import saved_options  # noqa: PLC0415
    from edgekube.install import settings, systemd, units  # noqa: PLC0415
    from edgekube.install.local import installation  # noqa: PLC0415

    root = paths.root.resolve()
    installed = settings.in_effect() if installation.is_installed() else settings.Settings()
    if settings.SERVER in installed.services and (installed.data_dir / settings.SERVER).resolve() == root:
        with Progress("Starting the server"):
            systemd.RestartUnit(units.unit_name(settings.SERVER)).apply()
        print("The server is running again.")
        return 0
    data_dir = paths.root.absolute().parent
    if root.name != settings.SERVER or not (data_dir / saved_options.FILE).exists():
        print("Now start the server, unless a supervisor restarts it.")
        return 0
    saved = saved_options.load_options(data_dir)
    flags = [f"--data-dir={data_dir}", *(f"--agent-flag={flag}" for flag in saved.agent_flags)]
    parser = argparse.ArgumentParser()
    up.add(parser)
    return up.run(parser.parse_args([*flags, *(f"--disable={name}" for name in saved.disable)]))


def server_directory(data_dir: Path | None, explicit: str) -> Path:
    """Return the data directory of the server that a command should modify.

    Without `data_dir`, this is the directory that contains the current kubeconfig. The default directory is
    used only if no kubeconfig was specified and there is no other cluster on this machine. This prevents
    restoring one cluster's snapshot into another.

    Args:
        data_dir: The value of `--data-dir`. It can be the server's directory or its parent, as for `edgekube
            up`.
        explicit: The value of `--kubeconfig`, or "".

    Raises:
        UsageError: It is unclear which cluster is meant.
    """
    local = local_kubeconfig()
    if data_dir is not None:
        # On a new machine, the data directory has no subdirectories yet, so only its path identifies it.
        is_parent = data_dir.resolve() == local.parent.parent.resolve() or any(
            (data_dir / name).is_dir() for name in ("server", "agent")
        )
        return data_dir / "server" if is_parent else data_dir
    (file, *_) = kubeconfig_files(explicit, os.environ)
    if file.name == local.name and file.parent.name == local.parent.name:
        return file.parent
    problem = f"cannot determine the cluster's data directory from your kubeconfig {file}"
    if not explicit and not os.environ.get("KUBECONFIG") and os.path.exists(local):  # noqa: PTH110 - Path.exists raises PermissionError
        others = _other_clusters()
        if not others:
            return local.parent
        problem = f"there are other clusters on this machine, too: {', '.join(others)}"
    raise UsageError(f"{problem}. Use --data-dir DIR, for example --data-dir {local.parent.parent}")


def _other_clusters() -> list[str]:
    """Return the names of this machine's clusters, except the one in the default data directory.

    The result includes every test cluster that `edgekube lab` created. It also includes every running cluster
    that does not use the default data directory.
    """
    from edgekube.config.cluster_name import DEFAULT_NAME, stored_name  # noqa: PLC0415 - only needed here

    default_cluster = stored_name(ServerPaths(local_kubeconfig().parent)) or DEFAULT_NAME
    running = [file.stem for file in RUN.glob("*.json") if file.stem != default_cluster]
    return sorted([*(f"the test cluster {lab.name}" for lab in LABS.glob("*") if lab.is_dir()), *running])
