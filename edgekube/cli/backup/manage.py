"""Implement `edgekube backup list`, `run`, `verify` and `delete`."""

import argparse
import time
import uuid

import msgspec

from edgekube.api.edge.backups import (
    DELETE_PATH,
    SERVER_BACKUP_PATH,
    VERIFY_PATH,
    Backup,
    Verification,
    is_backup_requested,
)
from edgekube.api.edge.local_volumes import LocalVolume, primary_of, report_of
from edgekube.api.errors import StatusError
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.cli.backup.catalog import (
    SHORT_ID_LENGTH,
    Scope,
    allow_long_requests,
    bound_volumes,
    claim_of,
    list_backups,
)
from edgekube.cli.backup.configure import read_configuration
from edgekube.cli.cluster.volume_requests import VolumeError, list_volumes
from edgekube.cli.confirmation import confirm
from edgekube.cli.output import as_json, print_table
from edgekube.cli.parsing import UsageError, add_namespace, deadline_after, describe, duration
from edgekube.cli.progress import Progress
from edgekube.cli.session import Session, open_server_session
from edgekube.cli.terminal import escape_controls

POLL_SECONDS = 1.0


def add_list(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube backup list` and add its arguments."""
    describe(
        parser,
        """
        The list includes the backups of deleted claims. A claim that was created again has a new volume.
        """,
        examples="""
        # List the backups of one claim
        edgekube backup list db --namespace shop
        """,
    )
    _add_scope(parser)
    parser.add_argument(
        "-o", "--output", choices=("json",), help="another format to print (default: a table)"
    )


def add_run(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube backup run` and add its arguments."""
    describe(
        parser,
        """
        The pods keep running. If they write during the backup, they are frozen for at most 30 seconds while
        the changed files are read again. A node that is offline or over its data budget takes its backups
        later, even if this command has ended.
        """,
        examples="""
        # Back up all volumes and the server
        edgekube backup run

        # Back up the volumes of one namespace
        edgekube backup run --namespace shop
        """,
    )
    _add_scope(parser)
    parser.add_argument(
        "--timeout",
        type=duration,
        default="1h",
        metavar="DURATION",
        help="how long to wait for the volumes, or 0 for no limit",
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
    _add_scope(parser)


def add_remove(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube backup remove` and add its arguments."""
    describe(
        parser,
        """
        The backups of a deleted volume stay at the destination until you run this command. It refuses a
        volume that still exists.
        """,
        examples="""
        # Delete the backups of a volume that `edgekube backup list` shows
        edgekube backup remove pvc-0b6f3c1e-52a7-4d0c-9a41-7c2e8f5d1b93
        """,
    )
    parser.add_argument("volume", metavar="VOLUME", help="the name of the deleted volume")
    parser.add_argument("-y", "--yes", action="store_true", help="do not prompt for confirmation")


def _add_scope(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "claim", nargs="?", metavar="CLAIM", help="the name of a PersistentVolumeClaim (default: all claims)"
    )
    add_namespace(
        parser,
        "the namespace of the claims (default: the one in the context for a CLAIM, and otherwise all "
        "namespaces and the server)",
    )


def _scope(session: Session, options: argparse.Namespace) -> Scope:
    return Scope(session.namespace, options.claim) if options.claim else Scope(options.namespace)


def run_list(options: argparse.Namespace) -> int:
    """Print the backups."""
    with open_server_session(allow_long_requests(options)) as session:
        backups = list(filter(_scope(session, options).includes, list_backups(session)))
    backups.sort(key=lambda each: (each.claim_namespace, each.claim_name, each.time))
    if options.output == "json":
        print(as_json({"items": msgspec.to_builtins(backups)}), end="")
    elif backups:
        rows = [
            [claim_of(each), each.id[:SHORT_ID_LENGTH], each.time, each.volume or "<none>"]
            for each in backups
        ]
        print_table(["SOURCE", "ID", "TIME", "VOLUME"], rows)
    else:
        print("No backups found. To take one, run: edgekube backup run")
    return 0


def run_run(options: argparse.Namespace) -> int:
    """Take backups now."""
    with open_server_session(allow_long_requests(options)) as session:
        read_configuration(session)
        scope = _scope(session, options)
        volumes = bound_volumes(session, scope)
        if scope.namespace and not volumes:
            raise UsageError(f"no claim in the namespace {scope.namespace} has a local-path volume")
        failures = _back_up_volumes(session, volumes, timeout_seconds=options.timeout)
        if not scope.namespace:
            try:
                with Progress("Backing up the server"):
                    backup = msgspec.convert(session.client.send("POST", SERVER_BACKUP_PATH, {}), Backup)
                print(f"server: backed up as {backup.id[:SHORT_ID_LENGTH]}")
            except StatusError as error:
                failures.append(f"server: {error}")
    if failures:
        raise VolumeError("\n".join(("not everything was backed up", *failures)))
    return 0


def _back_up_volumes(session: Session, volumes: list[LocalVolume], *, timeout_seconds: float) -> list[str]:
    """Request a backup of each volume, wait for all of them, and return a message for each failure."""
    request = str(uuid.uuid4())
    deadline = deadline_after(timeout_seconds)
    pending = {each.metadata.name for each in volumes}
    patch = {"spec": {"backupRequest": request}}
    for name in pending:
        session.client.send(
            "PATCH", LOCAL_VOLUMES.path("", name), patch, content_type="application/merge-patch+json"
        )
    failures = []
    waiting: list[str] = []
    with Progress("Backing up") as progress:
        while pending:
            time.sleep(POLL_SECONDS)
            current = [each for each in list_volumes(session) if each.metadata.name in pending]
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
            if time.monotonic() > deadline:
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


def run_verify(options: argparse.Namespace) -> int:
    """Read all data of the selected backups."""
    failures = []
    with open_server_session(allow_long_requests(options)) as session:
        backups = filter(_scope(session, options).includes, list_backups(session))
        repositories = sorted({(claim_of(each), each.volume) for each in backups})
        if not repositories:
            raise UsageError("there are no backups to verify. To take one, run: edgekube backup run")
        for claim, volume in repositories:
            name = f"{claim} ({volume})" if volume else claim
            if error := _verify(session, volume, name=name):
                failures.append(f"{name}: {error}")
            else:
                print(escape_controls(f"{name}: all backups are intact"), flush=True)
    if failures:
        raise VolumeError("\n".join(("not all backups passed the verification", *failures)))
    return 0


def _verify(session: Session, volume: str, *, name: str) -> str:
    try:
        with Progress(f"Verifying {name}"):
            result = session.client.send("POST", VERIFY_PATH, {"volume": volume})
    except StatusError as error:
        return str(error)
    return msgspec.convert(result, Verification).error


def run_remove(options: argparse.Namespace) -> int:
    """Delete the backups of a deleted volume."""
    with open_server_session(allow_long_requests(options)) as session:
        backups = [each for each in list_backups(session) if each.volume and each.volume == options.volume]
        if not backups:
            raise UsageError(f'there is no backup of a volume "{options.volume}". Run: edgekube backup list')
        warning = f"All backups of this volume of {claim_of(backups[-1])} will be deleted permanently."
        if not options.yes and not confirm(warning):
            return 1
        session.client.request("POST", DELETE_PATH, body=msgspec.json.encode({"volume": options.volume}))
    print(f"The backups of {options.volume} were deleted.")
    return 0
