"""`edgekube snapshot`: save the cluster's state while it runs, and restore it into a server that does not."""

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
    """Declare the arguments."""
    parser.add_argument(
        "action",
        choices=("save", "restore", "undo", "key", "ls", "prune"),
        help="save to a file; restore a file into a stopped server; undo the last restore; print the key of snapshots; list or prune the scheduled ones of the server that answers",
    )
    parser.add_argument("file", nargs="?", type=Path, help="encrypted: another machine needs the key, too")
    parser.add_argument(
        "--data-dir",
        type=Path,
        metavar="DIR",
        help="for restore and undo: of the stopped cluster; default: the one whose kubeconfig is in use, or the only one",
    )
    parser.add_argument(
        "--key-file",
        type=Path,
        metavar="FILE",
        help="for restore on another machine: what `edgekube snapshot key` printed",
    )
    parser.add_argument(
        "--force", action="store_true", help="for restore: replace the state of another cluster, too"
    )
    parser.add_argument(
        "--remove-board",
        action="append",
        default=[],
        metavar="NAME",
        help="for restore on another machine: a board that was removed after the snapshot; may be repeated",
    )
    parser.add_argument(
        "--keep-tokens",
        action="store_true",
        help="for restore on another machine: the snapshot's join tokens stay valid, also those deleted or used up since",
    )
    parser.add_argument(
        "--snapshot-retention",
        type=int,
        metavar="NUMBER",
        help="for prune: how many stay; default: as the server has it",
    )


def run(options: argparse.Namespace) -> int:
    """Save, restore or undo, or print the key."""
    if options.action == "key":
        with open_server_session(options) as session:
            print(session.client.request("GET", SNAPSHOT_KEY_PATH).decode(), end="")
        return 0
    if options.action in {"ls", "prune"}:
        return _scheduled(options)
    if options.action == "undo":
        return _undo(options)
    if options.file is None:
        raise UsageError(f"name the file: edgekube snapshot {options.action} FILE")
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
    from edgekube.lib.filesystem.files import write_atomic  # noqa: PLC0415 - only here

    file: Path = options.file
    if not file.absolute().parent.is_dir():
        # Made for them, it would be on the SD card, in the place of a stick that is not mounted.
        raise UsageError(f"{file}: there is no folder {file.absolute().parent}; mount the disk, or make it")
    if file.is_dir():
        raise UsageError(f"{file} is a folder; name a file in it")
    with open_server_session(options) as session:
        data = session.client.request("GET", SNAPSHOT_PATH)
    write_atomic(options.file, data)
    print(f"saved {len(data)} bytes to {options.file}")
    print(
        "it is encrypted: to restore it on another machine, keep what `edgekube snapshot key` prints elsewhere"
    )
    return 0


def _restore(options: argparse.Namespace) -> int:
    from edgekube.config.paths import ServerPaths  # noqa: PLC0415
    from edgekube.ha import migration  # noqa: PLC0415
    from edgekube.snapshots import restore  # noqa: PLC0415 - needs Linux

    paths = ServerPaths(server_directory(options.data_dir, options.kubeconfig))
    with restore.opened(paths, options.file, options.key_file) as snapshot, migration.restoring(paths):
        replaced = restore.check(paths, snapshot.state, force=options.force)
        admitted = restore.admitted_by(snapshot)
        is_new = restore.is_new_machine(paths, snapshot)
        if unknown := set(options.remove_board).difference(admitted.boards):
            raise UsageError(f"--remove-board: {options.file} has no board {', '.join(sorted(unknown))}")
        if paths.store.exists():
            print(
                f"replacing the state of the cluster in {paths.root} ({replaced}) by {options.file}",
                flush=True,
            )
        restore.put_back(paths, snapshot)
        tokens = admitted.tokens if is_new and not options.keep_tokens else ()
        restore.revoke(paths, restore.Admitted(options.remove_board, tokens))
    if tokens:
        print(
            "its join tokens are revoked, since this machine cannot know which are spent: edgekube token create"
        )
    if is_new and (boards := [name for name in admitted.boards if name not in options.remove_board]):
        print(f"it lets these boards in: {', '.join(boards)}")
        print("if one was removed after it was saved, restore again with --remove-board NAME")
    print(f"restored {options.file} into {paths.root}; start the server")
    if paths.member.exists():
        print("restore on no other server: the others take their state from this one")
    if restore.kept_file(paths).exists():
        print(
            f"to bring the old state back: {sudo_command_line('snapshot', 'undo', '--data-dir', str(paths.root))}"
        )
    return 0


def _undo(options: argparse.Namespace) -> int:
    from edgekube.config.paths import ServerPaths  # noqa: PLC0415
    from edgekube.ha import migration  # noqa: PLC0415
    from edgekube.snapshots import restore  # noqa: PLC0415 - needs Linux

    paths = ServerPaths(server_directory(options.data_dir, options.kubeconfig))
    kept = restore.kept_file(paths)
    if not kept.exists():
        raise UsageError(f"{kept}: no such file; nothing was restored into {paths.root}")
    print(
        f"replacing the state of the cluster in {paths.root} by the one before the last restore", flush=True
    )
    with migration.restoring(paths):
        restore.put_back(paths, restore.kept_snapshot(paths))
        restore.revoke(paths, restore.Admitted())
    print(f"the state before the last restore is back in {paths.root}; start the server")
    return 0


def server_directory(data_dir: Path | None, explicit: str) -> Path:
    """
    Return the server's directory: `--data-dir` is that, or the one above it, as `edgekube up` takes it.

    Without it, that is where the kubeconfig in use lies, or the default place if nobody named a kubeconfig and no
    other cluster is on this machine: what was saved from one is not to end up in another. Raises UsageError.
    """
    if data_dir is not None:
        return data_dir / "server" if (data_dir / "server").is_dir() else data_dir
    local = local_kubeconfig()
    (file, *_) = kubeconfig_files(explicit, os.environ)
    if file.name == local.name and file.parent.name == local.parent.name:
        return file.parent
    wrong = f"your kubeconfig {file} does not tell which directory is meant"
    if not explicit and not os.environ.get("KUBECONFIG") and os.path.exists(local):  # noqa: PTH110 - Path.exists raises where we may not look
        others = _other_clusters()
        if not others:
            return local.parent
        wrong = f"there are other clusters on this machine, too: {', '.join(others)}"
    raise UsageError(f"{wrong}; use --data-dir DIR, e.g. --data-dir {local.parent.parent}")


def _other_clusters() -> list[str]:
    """Return the labs, and the names of clusters that run elsewhere than in the default place."""
    from edgekube.config.cluster_name import DEFAULT_NAME, stored_name  # noqa: PLC0415 - only here
    from edgekube.config.paths import ServerPaths  # noqa: PLC0415

    ours = stored_name(ServerPaths(local_kubeconfig().parent)) or DEFAULT_NAME
    running = [file.stem for file in RUN.glob("*.json") if file.stem != ours]
    return sorted([*(f"the lab {lab.name}" for lab in LABS.glob("*") if lab.is_dir()), *running])
