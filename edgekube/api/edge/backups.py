"""Defines how nodes and administrators use the backup service of the servers.

A node reaches the restic repository of a volume below `gateway_path`. It first sends a POST request without a
body to `OPEN_FOR_BACKUP` or `OPEN_FOR_RESTORE` below that path, and receives a `RepositoryAccess`. All other
paths follow restic's REST protocol. A restore must use `--no-lock`, because it cannot write.

A node can add data only while `is_backup_requested` is true. A restic snapshot becomes a backup when the node
reports its full ID in a successful `BackupAttempt`. The server then records it with the server's time, and
later deletes all other snapshots. A stolen node could forge the time of the data, so that time affects
neither the schedule nor the retention.
"""

import base64
from collections.abc import Callable, Sequence
from typing import Annotated

import msgspec

from edgekube.api.edge.local_volumes import LOCAL_VOLUMES_PATH, LocalVolume
from edgekube.api.helpers.pod_references import BACKUP_SECRET
from edgekube.api.types import core_v1
from edgekube.lib.clock import parse_time
from edgekube.lib.formats.decoding import decode_json
from edgekube.lib.json_types import JsonObject

BACKUPS_SUBRESOURCE = "backups"
OPEN_FOR_BACKUP = "open-for-backup"
"""Creates the repository if necessary. The status 409 means that the node must wait and try again."""
OPEN_FOR_RESTORE = "open-for-restore"
"""Selects the backup that `spec.source` names. Send it to the volume that the backup was taken from."""
PROGRESS_SECONDS = 20.0
"""The interval at which the gateway sends `102 Processing` while an upload keeps arriving.

A node cannot measure this progress itself, because its sockets and its proxies can buffer a whole file.
"""
PACK_SIZE_MIB = 4
"""The value of restic's `--pack-size`. Small packs limit the memory of nodes and servers."""

BACKUPS_PATH = "/edgekube/v1/backups"
"""GET returns a BackupList."""
CONFIGURATION_PATH = f"{BACKUPS_PATH}/configuration"
"""GET and PUT return a BackupConfiguration. PUT takes one, and tests it first."""
IN_USE = "inUse"
"""A query parameter of that PUT. The server then refuses a destination that has no repository."""
SERVER_BACKUP_PATH = f"{BACKUPS_PATH}/server"
"""GET returns a new snapshot of the server. POST saves and uploads one, and returns a BackupList."""
IMAGES_PATH = f"{BACKUPS_PATH}/images"
"""GET returns the namespace and the digest of each backed-up image. Only the leader has this list."""
KEY_PATH = f"{BACKUPS_PATH}/key"
"""GET returns the backup key as text. DELETE revokes it, which pauses backups until a CA rotation."""
DELETE_SNAPSHOTS_PATH = f"{BACKUPS_PATH}/delete-snapshots"
"""POST takes IDs of local snapshots, and returns the deleted ones. The newest intact snapshot is kept."""
NODE_COPIES_PATH = f"{BACKUPS_PATH}/node-copies"
"""GET returns a NodeCopiesStatus. The route does not exist in a control plane that uses etcd."""
SNAPSHOT_MAGIC = b"edgekube snapshot 1\n"
"""The start of a snapshot file."""
VERIFY_PATH = f"{BACKUPS_PATH}/verify"
"""POST takes a RepositoryName, reads all data of that repository, and returns a Verification."""
DELETE_PATH = f"{BACKUPS_PATH}/delete"
"""POST takes the RepositoryName of a volume that no longer exists, and deletes all its backups.

With `backups`, it deletes only those, from any repository. The newest backup then always stays.
"""
RECOVER_PATH = f"{BACKUPS_PATH}/recover"
"""POST takes a RecoveryRequest, and returns a Recovery."""
UNFINISHED_RESTORE = "edgekube.io/restore-of"
"""The annotation of a namespace whose restore has not ended. It holds a RestoreSelection as JSON."""
SECRET_FIELDS = f"metadata.namespace={BACKUP_SECRET.namespace},metadata.name={BACKUP_SECRET.name}"
"""The field selector for the Secret that holds the BackupConfiguration."""
CONFIGURATION_ENTRY = "configuration"

_Count = Annotated[int, msgspec.Meta(ge=0, le=1000)]


class _Value(msgspec.Struct, frozen=True, omit_defaults=True, rename="camel"):
    pass


class RepositoryAccess(_Value, frozen=True, kw_only=True):
    """The password and the snapshot with which a node runs restic on one repository."""

    password: str
    backup: str = ""
    """The full ID of the snapshot to restore. For a new backup, it is the parent, or "" if there is none."""


class Destination(_Value, frozen=True, kw_only=True):
    """The place that stores all backups, and the credentials for it."""

    url: str
    """`/DIRECTORY`, `sftp://USER@HOST[:PORT]/DIRECTORY` or `s3:https://HOST[:PORT]/BUCKET[/PREFIX]`."""
    ssh_key: str = ""
    """The content of a private SSH key without a passphrase."""
    host_keys: tuple[str, ...] = ()
    """The public keys of the SFTP server, each as `TYPE BASE64`. SFTP requires at least one."""
    access_key_id: str = ""
    secret_access_key: str = ""
    region: str = ""


class Retention(_Value, frozen=True, kw_only=True):
    """The backups to keep of each volume and of the server. The fields work like restic's `--keep-*`."""

    last: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 5
    """This is also the number of local snapshots that each server keeps."""
    daily: _Count = 7
    weekly: _Count = 4
    monthly: _Count = 6


class BackupConfiguration(_Value, frozen=True, kw_only=True):
    """The backup settings of a cluster."""

    destination: Destination = Destination(url="")
    """Without a URL, the servers take only local snapshots."""
    key: str = ""
    """The master key, which is the backup key from the time when the destination was first used.

    A request needs a key only to take over the backups of another cluster.
    """
    revoked_key: str = ""
    """The ID of a stolen backup key, until the backups have moved to a new one. Only the server sets it."""
    earlier_url: str = ""
    """The place of the backups from before the last such move."""
    uncopied_backups: int = 0
    """The number of backups of volumes that this move could not read."""
    schedule: str = "0 3 * * *"
    """The cron schedule of backups and local snapshots, in UTC."""
    verify_schedule: str = "0 5 * * 0"
    """The cron schedule, in UTC, on which the server reads all data and then applies the retention."""
    retention: Retention = Retention()
    max_size_bytes: Annotated[int, msgspec.Meta(ge=1)] = 50 * 10**9
    """The size limit of all backups. The server refuses the uploads of a volume that would exceed it."""


class Backup(_Value, frozen=True, kw_only=True):
    """One backup of a volume or of the server."""

    id: str
    """The full ID of the restic snapshot, or the file name of a local snapshot."""
    time: str
    """The time of the data, in RFC 3339 format."""
    recorded_at: str = ""
    """The time at which the server recorded a volume's backup. Unlike `time`, no node can forge it."""
    volume: str = ""
    """The name of the volume, which may have been deleted since. It is empty for the server."""
    claim_namespace: str = ""
    claim_name: str = ""
    node: str = ""
    size_bytes: int | None = None
    siblings: tuple[str, ...] = ()
    """The other volumes of the volume's pods."""
    moment: str = ""
    """A text that is equal for the backups of siblings that were captured at one moment."""
    path: str = ""
    """The file of a local snapshot. It is empty for a backup at the destination."""


class BackupList(_Value, frozen=True, kw_only=True):
    """Local snapshots and backups. Those of each volume are in order, with the oldest first."""

    items: tuple[Backup, ...] = ()
    size_bytes: int = 0
    """The space that all backups use at the destination."""
    error: str = ""
    """The reason why the list is incomplete."""


class NodeCopiesStatus(_Value, frozen=True, kw_only=True):
    """Describes whether a node could replace the only server."""

    holders: tuple[str, ...] = ()
    """The connected nodes that have recently confirmed the snapshot from `time`."""
    time: str = ""
    is_current: bool = False
    """Whether the last check found no changes after that snapshot."""
    is_key_exported: bool = False
    """Whether an administrator has ever requested the current backup key."""


class RepositoryName(_Value, frozen=True, kw_only=True):
    """Selects the backups of one volume, or those of the server if `volume` is empty."""

    volume: str = ""
    backups: tuple[str, ...] = ()
    """The full IDs of the backups to delete."""


class RecoveryRequest(_Value, frozen=True, kw_only=True):
    """Selects a deleted namespace, or one of its retained volumes.

    Only a dry run selects the state of a namespace. Once the client has created the namespace, its
    `RestoreSelection` replaces `before`, and is the default of `node`.
    """

    namespace: str
    volume: str = ""
    before: float | None = None
    """The Unix time after which backups are ignored."""
    node: str = ""
    """The node that restores backups. If it is empty, each one returns to the node that took it."""
    is_dry_run: bool = False


class RestoreSelection(_Value, frozen=True, kw_only=True):
    """The choices with which the restore of a namespace has begun. Each later attempt uses them too."""

    uid: str
    """The UID of the deleted namespace."""
    source: str
    """The description of the saved state, which includes its time."""
    before: float | None = None
    node: str = ""


class RecoveredClaim(_Value, frozen=True, kw_only=True):
    """A claim, its volume and a description of its data. The last two are empty if no data is left."""

    name: str
    volume: str = ""
    data: str = ""


class Recovery(_Value, frozen=True, kw_only=True):
    """The result of a RecoveryRequest. If it has failures, the request can be repeated."""

    source: str
    namespace: JsonObject | None = None
    """The Namespace with `UNFINISHED_RESTORE`, or None if only a claim is restored.

    The client creates it between the dry run and the restore. Any failure of the restore then becomes a
    problem of that namespace, even if the client is gone and the server has lost power. The server never
    creates it, so its deletion cancels the restore.
    """
    object_count: int = 0
    claims: tuple[RecoveredClaim, ...] = ()
    warnings: tuple[str, ...] = ()
    failures: tuple[str, ...] = ()


class Verification(_Value, frozen=True, kw_only=True):
    """The result of reading all data of one repository."""

    error: str = ""
    """The damage that was found. It is empty if all backups are intact."""


def configuration_in(secret: core_v1.Secret | None) -> BackupConfiguration:
    """Return the stored configuration, or the defaults. Raise MalformedData if the Secret is invalid."""
    entry = secret.data.get(CONFIGURATION_ENTRY, "") if secret else ""
    return decode_json(base64.b64decode(entry) or b"{}", BackupConfiguration)


def gateway_path(volume: str) -> str:
    """Return the API path of a volume's restic repository, which ends with a slash."""
    return f"/apis/{LOCAL_VOLUMES_PATH}/{volume}/{BACKUPS_SUBRESOURCE}/"


def is_backup_requested(volume: LocalVolume) -> bool:
    """Return whether the server has yet to record the outcome of `spec.backupRequest`."""
    status = volume.status.backup
    return volume.spec.backup_request not in {"", status.request if status else ""}


def existed_at(backup: Backup, moment: float) -> bool:
    """Return whether a backup certainly contains nothing from after a Unix time."""
    return parse_time(backup.recorded_at or backup.time) <= moment


def backup_group(volume: LocalVolume, find: Callable[[str], LocalVolume | None]) -> list[LocalVolume]:
    """Return a volume, followed by those that are backed up together with it."""
    siblings = filter(None, map(find, volume.status.siblings))
    return [volume, *(each for each in siblings if not (each.spec.is_ephemeral or each.spec.retention))]


def at_one_moment(selected: Sequence[Backup], backups: Sequence[Backup]) -> list[Backup]:
    """Replace the selected backups of each pod's volumes with the newest ones that share a moment.

    No backup is replaced with a newer one. Volumes without a common moment keep their selection.

    Args:
        selected: At most one backup of each volume.
        backups: All backups. Those of each volume are in order, with the oldest first.
    """
    result = {each.volume: each for each in selected}
    groups: list[set[str]] = []
    for backup in selected:
        own = {backup.volume, *backup.siblings} & result.keys()
        related = [each for each in groups if each & own]
        groups = [*(each for each in groups if not each & own), own.union(*related)]
    for group in (each for each in groups if len(each) > 1):
        moments = {name: _moments_up_to(result[name], backups) for name in group}
        if common := [each for each in moments[min(group)] if all(each in moments[name] for name in group)]:
            result |= {name: moments[name][common[-1]] for name in group}
    return [result[each.volume] for each in selected]


def _moments_up_to(newest: Backup, backups: Sequence[Backup]) -> dict[str, Backup]:
    earlier = backups[: backups.index(newest) + 1]
    return {each.moment: each for each in earlier if each.volume == newest.volume and each.moment}


def moment_warnings(selected: Sequence[Backup], backups: Sequence[Backup]) -> list[str]:
    """Return a warning for each selected backup to whose moment another volume of its pod does not return."""
    claims = {each.volume: each.claim_name for each in backups}
    restored = {(each.volume, each.moment) for each in selected if each.moment}
    return [
        f"{each.claim_namespace}/{each.claim_name} shares a pod with {claims[sibling]}, which does not "
        "return to the same moment. The pod may find data that does not fit together."
        for each in selected
        for sibling in each.siblings
        if sibling in claims and (sibling, each.moment) not in restored
    ]
