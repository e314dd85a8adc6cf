"""Implement `edgekube backup restore`, which replaces the data of volumes or of the server with backups."""

import argparse
import re
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from edgekube.api.edge.backups import (
    SNAPSHOT_MAGIC,
    Backup,
    BackupList,
    at_one_moment,
    existed_at,
    moment_warnings,
)
from edgekube.api.edge.local_volumes import LocalVolume, missed_backup_of, restored_siblings
from edgekube.cli.backup import catalog, server
from edgekube.cli.backup.catalog import SERVER, short_id, source_of
from edgekube.cli.backup.deleted import restore_deleted
from edgekube.cli.confirmation import confirm
from edgekube.cli.output import print_table
from edgekube.cli.parsing import UsageError, deadline_after, describe
from edgekube.cli.session import Session
from edgekube.cli.terminal import warn
from edgekube.cli.volume import requests
from edgekube.cli.volume.requests import POLL_SECONDS, VolumeError, claim_of
from edgekube.client.errors import OUTAGE_ERRORS
from edgekube.lib.clock import parse_datetime, parse_time

WARNING = "The pods of these claims will stop, and the backups will replace their data and standby copies."


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube backup restore` and add its arguments."""
    describe(
        parser,
        """
        The volume's pods stop while the node downloads the backup. The node then sets the present data aside,
        so it needs space for both. If the restore fails, the pods continue with the present data.
        If it fails for only one of the restored volumes of a pod, the pod waits until you restore that one.

        If the data is lost but a standby node has a copy of it, the restore requires `--discard-standby`.
        That copy is usually newer than the backup, so consider `edgekube volume use-standby` first.

        A deleted claim returns with its retained data, if the nodes still have it. For a deleted namespace,
        `--all` also restores the objects and the pushed images.

        Restore the server with sudo on the server itself. NAME can then also be a file from `edgekube backup
        export`. Pods keep running, volumes do not change, and `edgekube backup undo` returns to the previous
        state. On a new machine, restore before `edgekube install`.

        If the only server has died, restore `server` on a node that holds its snapshot. That node becomes the
        server, and the volumes of the old server fail over to their standby copies.
        """,
        examples="""
        # Restore the newest backup of a claim
        edgekube backup restore shop/db

        # Bring back a deleted namespace
        edgekube backup restore --all --namespace shop

        # Return all volumes of a namespace to an earlier day
        edgekube backup restore --all --namespace shop --before 2026-05-04T12:00:00Z

        # Restore the newest backup of the server
        sudo edgekube backup restore server --restart

        # On a node, take over from a dead server
        sudo edgekube backup restore server --key-file backup.key

        # Restore the server on a new machine
        sudo edgekube backup restore --from /mnt/usb --key-file backup.key --data-dir /var/lib/edgekube
        """,
    )
    catalog.add_selection(parser)
    parser.add_argument(
        "--all", action="store_true", help="restore all claims in the namespace, or a deleted namespace"
    )
    parser.add_argument(
        "-A", "--all-namespaces", action="store_true", help="restore all claims in the cluster"
    )
    parser.add_argument(
        "--backup",
        default="",
        metavar="ID",
        help="the backup to restore, which can be from another claim (default: the claim's newest backup)",
    )
    parser.add_argument(
        "--before",
        type=_moment,
        metavar="TIME",
        help="ignore backups that ended after this time, such as 2026-05-04T12:00:00Z (default: none)",
    )
    parser.add_argument(
        "--resume",
        action="store_true",
        help="only finish the restore of a deleted namespace or claim, and change nothing if it has finished",
    )
    requests.add_replacement_options(parser)
    server.add_restore_options(parser)


def _moment(text: str) -> float:
    try:
        return parse_datetime(text).timestamp()
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{text!r} is not a time such as 2026-05-04T12:00:00Z") from error


def select_backup(
    volume: LocalVolume, backups: Sequence[Backup], *, before: float | None = None
) -> Backup | None:
    """Return the backup to restore into a volume, or None if its claim has none.

    Args:
        backups: All backups. Those of each volume are in order, with the oldest first.
        before: The time after which backups are ignored.

    Raises:
        UsageError: The selection is ambiguous.
    """
    claim = claim_of(volume)
    newest = {
        each.volume: each
        for each in backups
        if (each.volume == volume.metadata.name or source_of(each) == claim)
        and (before is None or existed_at(each, before))
    }
    own = newest.pop(volume.metadata.name, None)
    earlier = max(newest.values(), key=lambda each: each.time, default=None)
    restored_at = parse_time(volume.spec.restored_at)
    # The schedule may have backed up the new, empty volume before the user could restore the deleted one.
    if own and earlier and before is None and not 0 < restored_at <= parse_time(own.time):
        raise UsageError(
            f"the claim {claim} was deleted and created again. Choose its data with --backup or --before.\n"
            f"The last backup of the deleted volume is {short_id(earlier)} from {earlier.time}.\n"
            f"The last backup of the present volume is {short_id(own)} from {own.time}."
        )
    return own or earlier


def select_source(name: str, listed: BackupList, *, volume: LocalVolume) -> Backup:
    """Return the newest backup that a name selects, which can be from another claim than `volume`."""
    named = catalog.select_named(name, listed, namespace=volume.spec.claim_namespace).backups
    found = [each for each in named if source_of(each) == claim_of(volume)] or [
        each for each in named if each.volume
    ]
    if len({each.volume for each in found}) != 1:
        raise UsageError(
            f'"{name}" must select the backups of one volume. Use an ID from: edgekube backup list'
        )
    return found[-1]


def align(
    selected: Sequence[tuple[LocalVolume, Backup]], backups: Sequence[Backup]
) -> list[tuple[LocalVolume, Backup]]:
    """Select backups of one moment for the volumes of each pod, and warn where that is impossible."""
    aligned = at_one_moment([backup for _, backup in selected], backups)
    # If the command completes an earlier restore, the other volumes are already at that moment.
    is_completion = all(backup.id == missed_backup_of(volume) for volume, backup in selected)
    for warning in () if is_completion else moment_warnings(aligned, backups):
        warn(warning)
    for (volume, newest), backup in zip(selected, aligned, strict=True):
        if backup != newest:
            warn(f"{claim_of(volume)} has a newer backup from {newest.time}, unlike the pod's other volumes")
    return [(volume, backup) for (volume, _), backup in zip(selected, aligned, strict=True)]


def run(options: argparse.Namespace) -> None:
    """Restore the server or the selected volumes."""
    is_for_server = _is_for_server(options)
    _check_selection(options, is_for_server=is_for_server)
    if is_for_server:
        server.restore_server(options)
        return
    with catalog.open_backup_session(options) as session:
        if restore_deleted(session, options):
            return
        listed = catalog.list_backups(session)
        namespace = "" if options.all_namespaces else session.namespace
        selection = catalog.read_selection(session, listed, name=options.name, namespace=namespace)
        if options.name and set(map(source_of, selection.backups)) == {SERVER}:
            server.restore_server(options)
            return
        catalog.require_complete(listed)
        selected = []
        failures = []
        for volume in _volumes_to_restore(session, selection, node=options.to):
            backup = (
                select_source(options.backup, listed, volume=volume)
                if options.backup
                else select_backup(
                    volume,
                    listed.items if selection.name in {"", claim_of(volume)} else selection.backups,
                    before=options.before,
                )
            )
            if backup:
                selected.append((volume, backup))
            else:
                failures.append(f"{claim_of(volume)} has no matching backup, so it is not restored.")
        if selected:
            selected = align(selected, listed.items)
            rows = [
                [claim_of(volume), short_id(each), each.time, source_of(each)] for volume, each in selected
            ]
            print_table(["CLAIM", "BACKUP", "TIME", "SOURCE"], rows)
            sys.stdout.flush()
            confirm(options, "\n".join((WARNING, *failures)))
            failures += _restore(session, selected, options=options)
    if failures:
        raise VolumeError("\n".join(failures))


def _volumes_to_restore(
    session: Session, selection: catalog.Selection, *, node: str | None
) -> list[LocalVolume]:
    if selection.name:
        last_node = max(selection.backups, key=lambda each: each.time).node if selection.backups else ""
        volumes = [
            requests.provision(session, each, node=node, preferred=last_node) for each in selection.claims
        ]
    else:
        volumes = catalog.selected_volumes(session, selection)
    backed_up = {source_of(each) for each in selection.backups if each.volume}
    notes = [
        f"{claim} has backups but no volume. Create its namespace and its claim again, and then run: "
        f"edgekube backup restore {claim}"
        for claim in sorted(backed_up - set(map(claim_of, volumes)))
    ]
    if not volumes:
        raise UsageError("\n".join(notes) or "no selected claim has a local-path volume to restore")
    for note in notes:
        warn(note)
    return volumes


def _is_for_server(options: argparse.Namespace) -> bool:
    """Return whether the arguments select the server. This must work while the server is stopped."""
    flags = (options.destination, options.data_dir, options.key_file, options.empty, options.restart)
    if (
        any(flags)
        or options.name == SERVER
        or re.search(r"^[./]|^snapshot-\d+-\d+T|\.snapshot$", options.name)
    ):
        return True
    with suppress(OSError), Path(options.name).open("rb") as file:
        return file.read(len(SNAPSHOT_MAGIC)) == SNAPSHOT_MAGIC
    return False


def _check_selection(options: argparse.Namespace, *, is_for_server: bool) -> None:
    has_all = options.all or options.all_namespaces
    if [bool(options.name or options.destination), has_all, options.empty].count(True) != 1:
        raise UsageError("specify one claim, `server`, a backup, --all for a namespace, or --all-namespaces")
    selects_backup = options.backup or options.before is not None
    if options.resume and (is_for_server or options.all_namespaces or selects_backup):
        raise UsageError("--resume requires one claim or --all, and cannot select a backup or a time")
    names_claim = options.backup and options.name not in {"", SERVER}
    if is_for_server and (has_all or names_claim or options.to):
        raise UsageError("the options for the server cannot be combined with those for volumes")
    if options.all_namespaces and options.namespace:
        raise UsageError("--all-namespaces cannot be combined with --namespace. Use --all for one namespace")
    if options.backup and (options.before is not None or has_all):
        raise UsageError("--backup requires one claim, and cannot be combined with --before")


def _restore(
    session: Session, selected: Sequence[tuple[LocalVolume, Backup]], *, options: argparse.Namespace
) -> list[str]:
    """Restore volumes, and return a message for each failure.

    Each request names the pod's other volumes, so that the pod does not start between their restores.
    """
    deadline = deadline_after(options.timeout)
    failures = []
    sent = []
    backup_ids = [(volume, backup.id) for volume, backup in selected]
    for volume, backup in selected:
        try:
            request_id = requests.send_request(
                session,
                volume,
                action="Restore",
                options=options,
                backup=backup,
                siblings=restored_siblings(volume, backup_ids),
            )
            sent.append((volume, request_id))
        except VolumeError as error:
            failures.append(str(error))
    for volume, request_id in sent:
        seconds = max(deadline - time.monotonic(), POLL_SECONDS)
        try:
            requests.wait_for_result(session, volume, request_id=request_id, timeout_seconds=seconds)
            print(f"{claim_of(volume)}: restored", flush=True)
        except VolumeError as error:
            failures.append(str(error))
        except OUTAGE_ERRORS as error:
            failures.append(f"{claim_of(volume)}: {error}. The restore continues")
    return failures
