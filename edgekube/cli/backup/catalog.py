"""Read the list of backups, and find the backups that a name on the command line selects."""

import argparse
from collections.abc import Collection, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass

import msgspec

from edgekube.api.edge.backups import BACKUPS_PATH, Backup, BackupList
from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.cli.names import require_namespace, select
from edgekube.cli.parsing import add_namespace
from edgekube.cli.progress import Progress
from edgekube.cli.session import MAX_TIMEOUT_SECONDS, Session, open_server_session
from edgekube.cli.volume.requests import (
    Claim,
    VolumeError,
    claim_of,
    full_name,
    list_claims,
    list_volumes,
    volume_of,
)

SHORT_ID_LENGTH = 8
MIN_ID_LENGTH = 4
SERVER = "server"


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """The backups and the existing claims that a command applies to."""

    name: str
    """The full form of the name on the command line, or "" if there is none."""
    backups: Sequence[Backup]
    claims: Sequence[Claim]


def open_backup_session(options: argparse.Namespace) -> AbstractContextManager[Session]:
    """Open a session without a request timeout, because the server may read or write much data."""
    return open_server_session(argparse.Namespace(**vars(options) | {"request_timeout": MAX_TIMEOUT_SECONDS}))


def add_selection(parser: argparse.ArgumentParser) -> None:
    """Add the arguments that `read_selection` takes."""
    parser.add_argument(
        "name",
        nargs="?",
        default="",
        metavar="NAME",
        help="a claim, `server`, or anything else that `edgekube backup list` prints",
    )
    add_namespace(parser, "the namespace of the claims (default: for a NAME, the one in the context)")


def list_backups(session: Session) -> BackupList:
    """Return all backups. Those of each volume are in order, with the oldest first."""
    with Progress("Reading the list of backups"):
        return msgspec.convert(session.get(BACKUPS_PATH), BackupList)


def require_complete(listed: BackupList) -> None:
    """Raise VolumeError if the backups at the destination are unknown."""
    if listed.error:
        raise VolumeError(f"the backups at the destination cannot be listed: {listed.error}")


def read_selection(session: Session, listed: BackupList, *, name: str, namespace: str = "") -> Selection:
    """Return what a name selects. Without a name, return one namespace, or everything."""
    claims = [] if name == SERVER else list_claims(session)
    if name:
        return select_named(name, listed, claims=claims, namespace=session.namespace)
    backups = [each for each in listed.items if namespace in {"", each.claim_namespace}]
    if namespace and not backups:
        require_complete(listed)
        require_namespace(session, namespace)
    return Selection(
        name="", backups=backups, claims=[each for each in claims if namespace in {"", each.namespace}]
    )


def select_named(
    text: str, listed: BackupList, *, claims: Collection[Claim] = (), namespace: str = ""
) -> Selection:
    """Return what a claim, a volume, `server`, an ID or a time selects. Raise an error if it is unknown."""
    sources = {SERVER, *map(str, claims), *map(source_of, listed.items)}
    known = sources.union((each.volume for each in claims), *map(_names_of, listed.items))
    name = text if text in known else full_name(text, namespace)
    if name not in known:
        require_complete(listed)
        ids = [each.id for each in listed.items if len(text) >= MIN_ID_LENGTH and each.id.startswith(text)]
        near = (short_id(each) for each in listed.items if each.id[:2] == text[:2])
        name = select("claim or backup", text, sources.union(near), matches=ids)
    backups = [each for each in listed.items if name in _names_of(each)]
    selected = {name, *map(source_of, backups)}
    return Selection(
        name=name, backups=backups, claims=[each for each in claims if selected & {str(each), each.volume}]
    )


def selected_volumes(session: Session, selection: Selection) -> list[LocalVolume]:
    """Return the volumes that the selected claims use now. An ephemeral one must be selected by name."""
    if selection.name:
        return [volume_of(session, each) for each in selection.claims]
    bound = {(each.namespace, each.volume) for each in selection.claims}
    volumes = (each for each in list_volumes(session) if not each.spec.is_ephemeral)
    return sorted(
        (each for each in volumes if (each.spec.claim_namespace, each.metadata.name) in bound), key=claim_of
    )


def _names_of(backup: Backup) -> set[str]:
    return {source_of(backup), backup.id, backup.time, backup.volume, backup.path}


def source_of(backup: Backup) -> str:
    """Return `NAMESPACE/CLAIM` or `server`. If the backup's record is damaged, return the volume's name."""
    return f"{backup.claim_namespace}/{backup.claim_name}" if backup.claim_name else backup.volume or SERVER


def short_id(backup: Backup) -> str:
    """Return the ID as commands print it."""
    return backup.id if backup.path else backup.id[:SHORT_ID_LENGTH]
