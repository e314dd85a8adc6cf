"""Implement `edgekube backup restore`, which replaces the data of volumes with backups."""

import argparse
import sys
import time
from collections.abc import Sequence

from edgekube.api.edge.backups import Backup
from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.cli.backup.catalog import (
    SHORT_ID_LENGTH,
    Scope,
    allow_long_requests,
    bound_volumes,
    claim_of,
    list_backups,
)
from edgekube.cli.cluster.volume_requests import (
    POLL_SECONDS,
    VolumeError,
    add_discard_standby,
    send_request,
    wait_for_result,
)
from edgekube.cli.confirmation import confirm
from edgekube.cli.output import print_table
from edgekube.cli.parsing import UsageError, add_namespace, argument_type, deadline_after, describe, duration
from edgekube.cli.session import Session, open_server_session
from edgekube.cli.terminal import escape_controls
from edgekube.config.values import node_name
from edgekube.lib.clock import parse_datetime, parse_time

WARNING = "The pods of these claims will stop, and the backups will replace their data and standby copies."


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube backup restore` and add its arguments."""
    describe(
        parser,
        """
        The volume's pods stop while the node downloads the backup. The node then sets the present data aside,
        so it needs space for both. If the restore fails, the pods continue with the present data.

        If the data is lost but a standby node has a copy of it, the restore requires `--discard-standby`.
        That copy is usually newer than the backup, so consider `edgekube volume use-standby` first.

        To restore a deleted claim, first create the claim and its workload again with the same names. Then
        select a backup from before the deletion with `--backup` or `--before`.
        """,
        examples="""
        # Restore the newest backup of a claim
        edgekube backup restore db --namespace shop

        # Return all volumes of a namespace to an earlier day
        edgekube backup restore --all --namespace shop --before 2026-05-04T12:00:00Z

        # Restore all volumes of the cluster
        edgekube backup restore --all-namespaces
        """,
    )
    parser.add_argument("claim", nargs="?", metavar="CLAIM", help="the name of the PersistentVolumeClaim")
    add_namespace(parser, "the namespace of the claims (default: the one in the context)")
    parser.add_argument("--all", action="store_true", help="restore all claims in the namespace")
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
        help="ignore the backups after this time, such as 2026-05-04T12:00:00Z (default: none)",
    )
    parser.add_argument(
        "--to",
        type=argument_type(node_name),
        default="",
        metavar="NODE",
        help="the node on which pods use the volumes afterward (default: the server selects one)",
    )
    parser.add_argument(
        "--timeout",
        type=duration,
        default=0.0,
        metavar="DURATION",
        help="how long to wait for the result, or 0 for no limit",
    )
    add_discard_standby(parser)
    parser.add_argument("-y", "--yes", action="store_true", help="do not prompt for confirmation")


def _moment(text: str) -> float:
    try:
        return parse_datetime(text).timestamp()
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{text!r} is not a time such as 2026-05-04T12:00:00Z") from error


def select_backup(
    volume: LocalVolume, backups: Sequence[Backup], *, backup_id: str = "", before: float | None = None
) -> Backup | None:
    """Return the backup to restore into a volume, or None if its claim has none.

    Args:
        backups: All backups. Those of each volume are in order, with the oldest first.
        backup_id: A prefix of the ID that the user has selected.
        before: The time after which backups are ignored.

    Raises:
        UsageError: The selection is unknown or ambiguous.
    """
    if backup_id:
        found = {
            (each.volume, each.id): each for each in backups if each.volume and each.id.startswith(backup_id)
        }
        if len(found) != 1:
            problem = "matches several backups" if found else "is not the ID of a volume's backup"
            raise UsageError(f'--backup "{backup_id}" {problem}. To see the IDs, run: edgekube backup list')
        return found.popitem()[1]
    claim = claim_of(volume)
    newest = {
        each.volume: each
        for each in backups
        if (each.volume == volume.metadata.name or claim_of(each) == claim)
        and (before is None or parse_time(each.time) <= before)
    }
    own = newest.pop(volume.metadata.name, None)
    earlier = max(newest.values(), key=lambda each: each.time, default=None)
    restored_at = parse_time(volume.spec.restored_at)
    # The schedule may have backed up the new, empty volume before the user could restore the deleted one.
    if own and earlier and before is None and not 0 < restored_at <= parse_time(own.time):
        raise UsageError(
            f"the claim {claim} was deleted and created again. Choose its data with --backup or --before.\n"
            f"The last backup of the deleted volume is {earlier.id[:SHORT_ID_LENGTH]} from {earlier.time}.\n"
            f"The last backup of the present volume is {own.id[:SHORT_ID_LENGTH]} from {own.time}."
        )
    return own or earlier


def run(options: argparse.Namespace) -> int:
    """Restore the selected volumes."""
    _check_selection(options)
    with open_server_session(allow_long_requests(options)) as session:
        scope = Scope() if options.all_namespaces else Scope(session.namespace, options.claim or "")
        backups = list_backups(session)
        volumes = bound_volumes(session, scope)
        backed_up = {claim_of(each) for each in backups if each.volume and scope.includes(each)}
        for claim in sorted(backed_up - set(map(claim_of, volumes))):
            note = f"{claim} has backups but no volume. To restore it, first create the claim and its pod."
            print(f"Warning: {escape_controls(note)}", file=sys.stderr)
        if not volumes:
            raise UsageError("no selected claim has a local-path volume, so there is nothing to restore")
        selected = []
        failures = []
        for volume in volumes:
            if backup := select_backup(volume, backups, backup_id=options.backup, before=options.before):
                selected.append((volume, backup))
            else:
                failures.append(f"{claim_of(volume)} has no matching backup, so it is not restored.")
        if selected:
            rows = [
                [claim_of(volume), each.id[:SHORT_ID_LENGTH], each.time, claim_of(each)]
                for volume, each in selected
            ]
            print_table(["CLAIM", "BACKUP", "TIME", "SOURCE"], rows)
            sys.stdout.flush()
            if not options.yes and not confirm("\n".join((WARNING, *failures))):
                return 1
            failures += _restore(session, selected, options=options)
    if failures:
        raise VolumeError("\n".join(failures))
    return 0


def _check_selection(options: argparse.Namespace) -> None:
    if bool(options.claim) == (options.all or options.all_namespaces):
        raise UsageError("specify either one claim, --all for a namespace, or --all-namespaces")
    if options.all_namespaces and options.namespace:
        raise UsageError("--all-namespaces cannot be combined with --namespace. Use --all for one namespace")
    if options.backup and (options.before is not None or not options.claim):
        raise UsageError("--backup requires one claim, and cannot be combined with --before")


def _restore(
    session: Session, selected: Sequence[tuple[LocalVolume, Backup]], *, options: argparse.Namespace
) -> list[str]:
    """Restore volumes, and return a message for each failure.

    All requests are sent first, so that a pod with two volumes does not start between their restores.
    """
    deadline = deadline_after(options.timeout)
    failures = []
    requests = []
    for volume, backup in selected:
        source = "" if backup.volume == volume.metadata.name else backup.volume
        try:
            request_id = send_request(
                session,
                volume,
                action="Restore",
                node=options.to,
                backup=backup.id,
                source_volume=source,
                discard_standby=options.discard_standby,
            )
            requests.append((volume, request_id))
        except VolumeError as error:
            failures.append(str(error))
    for volume, request_id in requests:
        seconds = max(deadline - time.monotonic(), POLL_SECONDS)
        try:
            wait_for_result(session, volume, request_id=request_id, timeout_seconds=seconds)
            print(f"{claim_of(volume)}: restored", flush=True)
        except VolumeError as error:
            failures.append(str(error))
    return failures
