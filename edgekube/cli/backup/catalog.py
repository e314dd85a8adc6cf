"""Read the list of backups, and select claims from the command line."""

import argparse
from typing import NamedTuple

import msgspec

from edgekube.api.edge.backups import BACKUPS_PATH, Backup, BackupList
from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.cli.cluster.volume_requests import find_volume, list_volumes
from edgekube.cli.progress import Progress
from edgekube.cli.session import MAX_TIMEOUT_SECONDS, Session

SHORT_ID_LENGTH = 8


class Scope(NamedTuple):
    """One claim, one namespace, or the whole cluster with the server if both fields are empty."""

    namespace: str = ""
    claim: str = ""

    def includes(self, backup: Backup) -> bool:
        """Return whether a backup was taken from a claim in this scope."""
        return self.namespace in {"", backup.claim_namespace} and self.claim in {"", backup.claim_name}


def allow_long_requests(options: argparse.Namespace) -> argparse.Namespace:
    """Return the options without a request timeout, because the server may read or write much data."""
    return argparse.Namespace(**vars(options) | {"request_timeout": MAX_TIMEOUT_SECONDS})


def list_backups(session: Session) -> list[Backup]:
    """Return all backups. Those of each volume are in order, with the oldest first."""
    with Progress("Reading the list of backups"):
        return list(msgspec.convert(session.get(BACKUPS_PATH), BackupList).items)


def bound_volumes(session: Session, scope: Scope) -> list[LocalVolume]:
    """Return the volumes that the claims in a scope use now. An ephemeral one must be selected by name."""
    if scope.claim:
        return [find_volume(session, scope.claim, namespace=scope.namespace)]
    claims = session.get("/api/v1/persistentvolumeclaims")["items"]
    bound = {(each["metadata"]["namespace"], each["spec"].get("volumeName")) for each in claims}
    volumes = (
        each
        for each in list_volumes(session)
        if scope.namespace in {"", each.spec.claim_namespace}
        and (each.spec.claim_namespace, each.metadata.name) in bound
        and not each.spec.is_ephemeral
    )
    return sorted(volumes, key=claim_of)


def claim_of(subject: Backup | LocalVolume) -> str:
    """Return `NAMESPACE/CLAIM`, or `server` for a backup of the server."""
    named = subject if isinstance(subject, Backup) else subject.spec
    return f"{named.claim_namespace}/{named.claim_name}" if named.claim_name else "server"
