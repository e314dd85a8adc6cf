"""Implement `edgekube snapshot`, which saves and restores the cluster's state.

A snapshot is saved from a running cluster and restored into a stopped server.
"""

import argparse
import os
from pathlib import Path

from edgekube.cli.hints import sudo_command_line
from edgekube.cli.machine.lab import LABS
from edgekube.cli.output import print_table
from edgekube.cli.parsing import UsageError
from edgekube.cli.session import kubeconfig_files, local_kubeconfig, open_server_session
from edgekube.config.paths import RUN, SCHEDULED_SNAPSHOTS_PATH, SNAPSHOT_KEY_PATH, SNAPSHOT_PATH


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    parser.add_argument(
        "action",
        choices=("save", "restore", "undo", "key", "ls", "prune"),
        help=(
            "'save' writes a snapshot to a file. 'restore' loads a file into a stopped server. "
            "'undo' reverts the last restore. 'key' prints the snapshot encryption key. 'ls' and "
            "'prune' list and delete the scheduled snapshots of the server that you are connected to"
        ),
    )
    parser.add_argument(
        "file",
        nargs="?",
        type=Path,
        help=(
            "the snapshot file. It is encrypted, so restoring it on another machine also requires "
            "the output of `edgekube snapshot key`"
        ),
    )
    parser.add_argument(
        "--data-dir",
        type=Path,
        metavar="DIR",
        help=(
            "with restore and undo: the stopped cluster's data directory (default: the cluster of "
            "the current kubeconfig, or the only cluster on this machine)"
        ),
    )
    parser.add_argument(
        "--key-file",
        type=Path,
        metavar="FILE",
        help=(
            "with restore on another machine: a file with the snapshot's encryption key, as printed "
            "by `edgekube snapshot key`"
        ),
    )
    parser.add_argument(
        "--force",
        action="store_true",
        help=(
            "with restore: replace the server's existing data even if that data belongs to a "
            "different cluster than the snapshot"
        ),
    )
    parser.add_argument(
        "--remove-board",
        action="append",
        default=[],
        metavar="NAME",
        help=(
            "with restore on another machine: the name of a board that was removed from the "
            "cluster after the snapshot was saved, and that must not connect again (can be "
            "repeated)"
        ),
    )
    parser.add_argument(
        "--keep-tokens",
        action="store_true",
        help=(
            "with restore on another machine: keep the snapshot's join tokens valid, even those "
            "that were deleted or used up later"
        ),
    )
    parser.add_argument(
        "--snapshot-retention",
        type=int,
        metavar="NUMBER",
        help="with prune: the number of snapshots to keep (default: the server's setting)",
    )


def run(options: argparse.Namespace) -> int:
    """Run the selected action of `edgekube snapshot`, such as saving or restoring a snapshot."""
    if options.action == "key":
        with open_server_session(options) as session:
            print(session.client.request("GET", SNAPSHOT_KEY_PATH).decode(), end="")
        return 0
    if options.action in {"ls", "prune"}:
        return _scheduled(options)
    if options.action == "undo":
        return _undo(options)
    if options.file is None:
        raise UsageError(f"specify the file: edgekube snapshot {options.action} FILE")
    return _save(options) if options.action == "save" else _restore(options)


def _scheduled(options: argparse.Namespace) -> int:
    with open_server_session(options) as session:
        if options.action == "prune":
            for name in session.client.send(
                "POST", SCHEDULED_SNAPSHOTS_PATH, {"retention": options.snapshot_retention}
            )["deleted"]:
                print(f'snapshot "{name}" deleted')
            return 0
        found = session.get(SCHEDULED_SNAPSHOTS_PATH)["snapshots"]
    columns = ["NAME", "LOCATION", "SIZE", "CREATED"]
    print_table(columns, [[str(each[column.lower()]) for column in columns] for each in found])
    return 0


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
    with open_server_session(options) as session:
        data = session.client.request("GET", SNAPSHOT_PATH)
    write_atomic(options.file, data)
    print(f"saved {len(data)} bytes to {options.file}")
    print(
        "The snapshot is encrypted. To restore it on another machine you also need the output "
        "of `edgekube snapshot key`, so store that in a separate place."
    )
    return 0


def _restore(options: argparse.Namespace) -> int:
    from edgekube.config.paths import ServerPaths  # noqa: PLC0415
    from edgekube.ha import migration  # noqa: PLC0415
    from edgekube.snapshots import restore  # noqa: PLC0415 - needs Linux

    paths = ServerPaths(server_directory(options.data_dir, options.kubeconfig))
    with (
        restore.decrypt_snapshot(paths, options.file, options.key_file) as snapshot,
        migration.restoring(paths),
    ):
        replaced = restore.check(paths, snapshot.state, force=options.force)
        admitted = restore.admitted_by(snapshot)
        is_new = restore.is_new_machine(paths, snapshot)
        if unknown := set(options.remove_board).difference(admitted.boards):
            raise UsageError(
                f"--remove-board: these boards are not in the snapshot {options.file}: "
                f"{', '.join(sorted(unknown))}"
            )
        if paths.store.exists():
            print(
                f"replacing the state of the cluster in {paths.root} ({replaced}) with {options.file}",
                flush=True,
            )
        restore.restore_snapshot(paths, snapshot)
        tokens = admitted.tokens if is_new and not options.keep_tokens else ()
        restore.revoke(paths, restore.Admitted(options.remove_board, tokens))
    if tokens:
        print(
            "The snapshot's join tokens are revoked, because this machine cannot know which of "
            "them were used up. To create a new one, run: edgekube token create"
        )
    if is_new and (boards := [name for name in admitted.boards if name not in options.remove_board]):
        print(f"The snapshot allows these boards to connect: {', '.join(boards)}")
        print(
            "If one of these boards was removed from the cluster after the snapshot was saved, "
            "restore again with --remove-board NAME."
        )
    print(f"restored {options.file} into {paths.root}. Now start the server.")
    if paths.member.exists():
        print("Do not restore on any other server. The other servers copy their state from this one.")
    if restore.pre_restore_file(paths).exists():
        print(
            "To return to the previous state, run: "
            f"{sudo_command_line('snapshot', 'undo', '--data-dir', str(paths.root))}"
        )
    return 0


def _undo(options: argparse.Namespace) -> int:
    from edgekube.config.paths import ServerPaths  # noqa: PLC0415
    from edgekube.ha import migration  # noqa: PLC0415
    from edgekube.snapshots import restore  # noqa: PLC0415 - needs Linux

    paths = ServerPaths(server_directory(options.data_dir, options.kubeconfig))
    backup = restore.pre_restore_file(paths)
    if not backup.exists():
        raise UsageError(f"{backup}: no such file. There is no restore to undo in {paths.root}")
    print(
        f"replacing the state of the cluster in {paths.root} with the state from before the last restore",
        flush=True,
    )
    with migration.restoring(paths):
        restore.restore_snapshot(paths, restore.pre_restore_snapshot(paths))
        restore.revoke(paths, restore.Admitted())
    print(f"the state from before the last restore is back in {paths.root}. Now start the server.")
    return 0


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
    if data_dir is not None:
        return data_dir / "server" if (data_dir / "server").is_dir() else data_dir
    local = local_kubeconfig()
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
    from edgekube.config.paths import ServerPaths  # noqa: PLC0415

    default_cluster = stored_name(ServerPaths(local_kubeconfig().parent)) or DEFAULT_NAME
    running = [file.stem for file in RUN.glob("*.json") if file.stem != default_cluster]
    return sorted([*(f"the test cluster {lab.name}" for lab in LABS.glob("*") if lab.is_dir()), *running])
