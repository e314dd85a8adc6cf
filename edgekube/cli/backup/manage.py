"""Implement `edgekube backup list`, `add`, `verify` and `remove`."""

import argparse
import math
import uuid
from collections.abc import Collection, Sequence
from contextlib import nullcontext, suppress

import msgspec

from edgekube.api.edge.backups import (
    DELETE_PATH,
    DELETE_SNAPSHOTS_PATH,
    SERVER_BACKUP_PATH,
    VERIFY_PATH,
    Backup,
    BackupList,
    Verification,
    backup_group,
    is_backup_requested,
)
from edgekube.api.edge.local_volumes import LocalVolume, primary_of, report_of
from edgekube.api.errors import StatusError
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.cli.backup import catalog, server
from edgekube.cli.backup.catalog import SERVER, SHORT_ID_LENGTH, short_id, source_of
from edgekube.cli.backup.configure import read_configuration
from edgekube.cli.backup.prune import KINDS, prune
from edgekube.cli.confirmation import add_yes, confirm
from edgekube.cli.names import node_name, select
from edgekube.cli.output import add_output, print_listing
from edgekube.cli.parsing import UsageError, add_all_namespaces, add_duration, add_namespace, describe
from edgekube.cli.progress import Progress, poll
from edgekube.cli.session import Session
from edgekube.cli.terminal import escape_controls
from edgekube.cli.volume.requests import VolumeError, claim_of, list_volumes
from edgekube.client.errors import OUTAGE_ERRORS

POLL_SECONDS = 1.0
SET_DESTINATION = "To set one, run: edgekube backup configure DESTINATION"


def add_list(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube backup list` and add its arguments."""
    describe(
        parser,
        """
        The list includes the backups of deleted claims. A claim that was created again has a new volume.

        Without a running server, `--from` reads a destination, and `--data-dir` reads the local snapshots.
        """,
        examples="""
        # List the backups of one claim
        edgekube backup list shop/db
        """,
    )
    catalog.add_selection(parser)
    add_all_namespaces(parser)
    server.add_sources(parser)
    add_output(parser)


def add_add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube backup add` and add its arguments."""
    describe(
        parser,
        """
        The pods keep running. They are frozen only for the moment in which the node takes a snapshot of
        their volumes. A node that is offline or over its data budget takes its backups
        later, even if this command has ended.
        """,
        examples="""
        # Back up all volumes and the server
        edgekube backup add

        # Back up the volumes of one namespace
        edgekube backup add --namespace shop
        """,
    )
    catalog.add_selection(parser)
    add_duration(
        parser, "--timeout", default="1h", text="how long to wait for the volumes, or 0 for no limit"
    )


def add_verify(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube backup verify` and add its arguments."""
    describe(
        parser,
        """
        The server downloads all data of the selected backups and checks it. The command fails if a backup is
        damaged, or if there is none.
        """,
        examples="""
        # Verify the backups of all volumes and of the server
        edgekube backup verify
        """,
    )
    catalog.add_selection(parser)


def add_remove(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube backup remove` and add its arguments."""
    describe(
        parser,
        """
        The backups of a deleted volume stay at the destination until you run this command. It refuses a
        volume that still exists. `server` selects all local snapshots, but the newest intact one is kept.

        `--prune` instead lists and deletes the data that nodes have set aside, and the retained data of
        deleted claims. If the backups exceed their size limit, it also deletes the older half of them. It
        verifies them first, and keeps the newest one of each volume. With a NAME, it also deletes the data
        that `edgekube volume list` shows as unclaimed. A claim that was waiting for it then starts empty.
        To prune one version of set-aside data, pass its path as the NAME, and add `--node`.
        """,
        examples="""
        # Delete the backups of a deleted claim
        edgekube backup remove shop/db

        # Free the space of all data that no app uses
        edgekube backup remove --prune
        """,
    )
    parser.add_argument(
        "names", nargs="*", metavar="NAME", help="a claim, a volume, a local snapshot or `server`"
    )
    add_namespace(
        parser,
        "the namespace of the claims (default: for a NAME, the one in the context, and otherwise all)",
    )
    parser.add_argument(
        "--prune", action="store_true", help="delete the unused data of NAME, or all unused data"
    )
    parser.add_argument(
        "--only",
        action="append",
        choices=KINDS,
        help="prune only this kind of data, and repeat the option for several (default: all kinds)",
    )
    parser.add_argument(
        "--node", type=node_name, help="prune only data that is on this node (default: all nodes)"
    )
    add_yes(parser)


def run_list(options: argparse.Namespace) -> None:
    """Print the backups. If the list is incomplete, fail after printing the known ones."""
    unreachable = ""
    if not (options.destination or options.data_dir):
        try:
            with catalog.open_backup_session(options) as session:
                listed = catalog.list_backups(session)
                selection = catalog.read_selection(
                    session, listed, name=options.name, namespace=options.namespace
                )
                advice = "" if selection.backups else _first_backup_advice(session, selection, options)
        except OUTAGE_ERRORS as error:
            unreachable = f"{error}\n{server.FROM_HINT}"
        else:
            _print_backups(options, listed, backups=selection.backups, advice=advice)
            return
    listed = BackupList(error=unreachable)
    with suppress(UsageError, OSError) if unreachable else nullcontext():
        listed = BackupList(items=tuple(server.read_without_server(options)), error=unreachable)
    if options.name:
        backups = catalog.select_named(options.name, listed, namespace=options.namespace or "default").backups
    else:
        select("namespace", options.namespace, {"", *(each.claim_namespace for each in listed.items)})
        backups = [each for each in listed.items if options.namespace in {"", each.claim_namespace}]
    _print_backups(options, listed, backups=backups)


def _first_backup_advice(session: Session, selection: catalog.Selection, options: argparse.Namespace) -> str:
    """Return how to take the first backup of a selection, or why that is not possible."""
    try:
        volumes = catalog.selected_volumes(session, selection)
    except VolumeError as error:
        return f"None can be taken, because {error}."
    if volumes and not read_configuration(session).destination.url:
        return f"Volumes need a destination. {SET_DESTINATION}"
    if selection.name or not options.namespace:
        return f"To take one, run: edgekube backup add {selection.name}".rstrip()
    if volumes:
        return f"To take one, run: edgekube backup add --namespace {options.namespace}"
    return f"The namespace {options.namespace} has no local-path volume to back up."


def _print_backups(
    options: argparse.Namespace, listed: BackupList, *, backups: Sequence[Backup], advice: str = ""
) -> None:
    backups = sorted(backups, key=lambda each: (each.claim_namespace, each.claim_name, each.time))
    rows = [
        [source_of(each), short_id(each), each.time, "local" if each.path else "destination", each.volume]
        for each in backups
    ]
    if rows or not listed.error:
        header = ["SOURCE", "ID", "TIME", "STORED", "VOLUME"]
        empty = f"There is no backup yet. {advice}".rstrip()
        print_listing(options, msgspec.to_builtins(backups), header, rows, empty=empty)
    catalog.require_complete(listed)


def run_add(options: argparse.Namespace) -> None:
    """Take backups now."""
    with catalog.open_backup_session(options) as session:
        is_selective = options.name not in {"", SERVER}
        listed = catalog.list_backups(session) if is_selective else BackupList()
        selection = catalog.read_selection(session, listed, name=options.name, namespace=options.namespace)
        has_server = not (options.name or options.namespace) or SERVER in {
            options.name,
            *map(source_of, selection.backups),
        }
        volumes = catalog.selected_volumes(session, selection)
        if not (volumes or has_server):
            raise UsageError(f"{options.name or options.namespace} has no local-path volume to back up")
        if volumes and not read_configuration(session).destination.url:
            failures = [f"volumes need a destination. {SET_DESTINATION}"]
        else:
            failures = _back_up_volumes(session, volumes, timeout_seconds=options.timeout)
        if has_server:
            with Progress("Backing up the server"):
                try:
                    taken = msgspec.convert(session.client.send("POST", SERVER_BACKUP_PATH, {}), BackupList)
                except OUTAGE_ERRORS as error:
                    taken = BackupList(error=str(error))
            for each in taken.items:
                print(f"server: {'saved locally' if each.path else 'backed up'} as {short_id(each)}")
            failures += [f"server: {taken.error}"] if taken.error else []
    if failures:
        raise VolumeError("\n".join(("not everything was backed up", *failures)))


def _back_up_volumes(session: Session, volumes: list[LocalVolume], *, timeout_seconds: float) -> list[str]:
    """Request a backup of each volume, wait for all of them, and return a message for each failure."""
    if not volumes:
        return []
    request = str(uuid.uuid4())
    known = {each.metadata.name: each for each in list_volumes(session)}
    names = dict.fromkeys(
        each.metadata.name for volume in volumes for each in backup_group(volume, known.get)
    )
    pending = set(names)
    patch = {"spec": {"backupRequest": request}}
    for name in names:  # A pod's volumes follow each other, so that their node receives them together.
        session.patch(LOCAL_VOLUMES.path("", name), patch)
    failures = []
    waiting: list[str] = []
    # An outage at the end of the wait is returned with the other failures.
    with Progress("Backing up") as progress, suppress(*OUTAGE_ERRORS):
        for attempt in poll(timeout_seconds or math.inf, interval=POLL_SECONDS):
            with attempt:
                current = [each for each in list_volumes(session) if each.metadata.name in pending]
            if attempt.outage:
                waiting = [str(attempt.outage)]
                progress.update(str(attempt.outage))
                continue
            deleted = pending - {each.metadata.name for each in current}
            failures += [f"{name}: the volume was deleted" for name in deleted]
            pending = set()
            waiting = []
            for volume in sorted(current, key=claim_of):
                status = volume.status.backup
                # If a later request has replaced this one, its outcome counts.
                if status is None or (status.request != request and is_backup_requested(volume)):
                    pending.add(volume.metadata.name)
                    waiting.append(f"{claim_of(volume)}: {_progress_of(volume)}")
                elif status.due_since and status.error:
                    failures.append(f"{claim_of(volume)}: {status.error}")
                else:
                    progress.print(f"{claim_of(volume)}: backed up as {status.id[:SHORT_ID_LENGTH]}")
            progress.update(", ".join(waiting[:3]))
            if not pending:
                break
    return [*failures, *(f"{each}. The backup stays requested" for each in waiting)]


def _progress_of(volume: LocalVolume) -> str:
    primary = primary_of(volume)
    report = report_of(volume, primary.node) if primary else None
    if report and report.state == "Missing":
        return f"the data is missing on {report.node}"
    if report and report.backup and report.backup.state in {"Waiting", "Running"}:
        return report.backup.message or f"running on {report.node}"
    return f"waiting for {primary.node if primary else 'a node'}"


def run_verify(options: argparse.Namespace) -> None:
    """Read all data of the selected backups."""
    failures = []
    with catalog.open_backup_session(options) as session:
        catalog.require_complete(listed := catalog.list_backups(session))
        selection = catalog.read_selection(session, listed, name=options.name, namespace=options.namespace)
        repositories = sorted({(source_of(each), each.volume) for each in selection.backups})
        if not repositories:
            advice = _first_backup_advice(session, selection, options)
            raise UsageError(f"there are no backups to verify. {advice}")
        for claim, volume in repositories:
            name = f"{claim} ({volume})" if volume else claim
            if error := _verify(session, volume, name=name):
                failures.append(f"{name}: {error}")
            else:
                print(escape_controls(f"{name}: all backups are intact"), flush=True)
    if failures:
        raise VolumeError("\n".join(("not all backups passed the verification", *failures)))


def _verify(session: Session, volume: str, *, name: str) -> str:
    try:
        with Progress(f"Verifying {name}"):
            result = session.client.send("POST", VERIFY_PATH, {"volume": volume})
    except StatusError as error:
        return str(error)
    return msgspec.convert(result, Verification).error


def run_remove(options: argparse.Namespace) -> None:
    """Delete local snapshots, the backups of deleted volumes, or unused data."""
    names = list(filter(None, ",".join(options.names).split(",")))
    if not (names or options.prune):
        raise UsageError("specify a NAME or --prune")
    if (options.node or options.only) and not options.prune:
        raise UsageError("--node and --only require --prune")
    with catalog.open_backup_session(options) as session:
        if options.prune:
            prune(session, names, options=options)
            return
        listed = catalog.list_backups(session)
        in_use = {
            each.metadata.name
            for each in list_volumes(session)
            if primary_of(each) and not each.spec.retention
        }
        backups = [
            each
            for name in names
            for each in removable(catalog.read_selection(session, listed, name=name), listed, in_use=in_use)
        ]
        sources = ", ".join(sorted(set(map(source_of, backups))))
        confirm(options, f"The selected backups of {sources} will be deleted permanently.")
        if snapshots := [each.id for each in backups if each.path]:
            deleted = session.client.send("POST", DELETE_SNAPSHOTS_PATH, snapshots)
            for name in snapshots:
                print(name, "was deleted." if name in deleted else "is kept as the newest intact snapshot.")
        for volume in sorted({each.volume for each in backups if each.volume}):
            session.client.send("POST", DELETE_PATH, {"volume": volume})
            print(f"The backups of {volume} were deleted.")


def removable(selection: catalog.Selection, listed: BackupList, *, in_use: Collection[str]) -> list[Backup]:
    """Return the selected backups that can be deleted. A volume's backups can only be deleted together."""
    kept = {"", *in_use, *(each.volume for each in set(listed.items).difference(selection.backups))}
    if found := [each for each in selection.backups if each.path or each.volume not in kept]:
        return found
    catalog.require_complete(listed)
    raise UsageError(
        f"{selection.name} has no backup that can be removed. Only the retention and --prune delete single "
        "backups at the destination, and those of a volume that still exists"
    )
