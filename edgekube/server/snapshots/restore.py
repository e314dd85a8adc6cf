"""Restore a snapshot on a stopped server, and keep the previous state so that the restore can be undone.

A restore changes several files, and a power cut can interrupt it anywhere. It therefore first writes
everything that it needs into one file, the journal. Before that write, the server has its old state. After
it, the server completes the restore when it starts.

The journal is named `restore.planned` while the old state is untouched, and `restore.started` from then on.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from edgekube.api.edge import join_tokens
from edgekube.api.edge.backups import SNAPSHOT_MAGIC
from edgekube.api.kinds.core_v1 import NAMESPACES, NODES, SECRETS
from edgekube.api.resource import Key
from edgekube.apiserver.cache.store_keys import path_of, prefix_of
from edgekube.apiserver.store.base import Record, StoreError
from edgekube.apiserver.store.open import restore
from edgekube.apiserver.store.sqlite import backup
from edgekube.apiserver.store.sqlite.database_file import check_unused, remove_logs
from edgekube.config.joining.authority_history import authorities
from edgekube.config.paths import ServerPaths
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.checked import DamagedFile, mirror_exists, read_checked, write_checked
from edgekube.lib.filesystem.files import (
    ERASING_SUFFIX,
    erase,
    erase_leftovers,
    private_folder,
    sync_folder,
    write_atomic,
)
from edgekube.server.security import server_files
from edgekube.server.security.ca_rotation import SERVER_CA
from edgekube.server.security.revocations import removed_boards, spent_tokens
from edgekube.server.security.secrets_encryption import Keys, encode_configuration, load_keys, new_key
from edgekube.server.security.server_files import read_identity_files, write_identity_files
from edgekube.server.snapshots.archive import Origin, open_snapshot, read_key
from edgekube.server.snapshots.restored_records import mark_restored

KUBE_SYSTEM_KEY = path_of(NAMESPACES, Key("", "kube-system"))
PRE_RESTORE_IDENTITY_DIR = "identity.before-restore"
PLANNED_JOURNAL = "restore.planned"
STARTED_JOURNAL = "restore.started"


class RestoreError(EdgekubeError):
    """The snapshot was not restored, and the server's data was not changed."""


class _Meta(msgspec.Struct, rename="camel"):
    uid: str = ""
    creation_timestamp: str = ""


class _Object(msgspec.Struct):
    metadata: _Meta = msgspec.field(default_factory=_Meta)


@dataclass(frozen=True, slots=True)
class ClusterIdentity:
    """Identifies a cluster by the UID and creation time of its kube-system namespace."""

    uid: str
    created: str

    def __str__(self) -> str:
        return f"{self.uid}, created {self.created}" if self.uid else "unknown"


@dataclass(frozen=True, slots=True)
class OpenedSnapshot:
    """A decrypted snapshot.

    `state` is the path of the store's database file. `keys` holds the encryption keys of the Secrets in that
    database. `key` is the encryption key of the snapshot file itself.
    """

    state: Path
    keys: Mapping[str, bytes] = field(default_factory=dict)
    key: bytes = b""
    files: Mapping[str, bytes] = field(default_factory=dict)
    """The cluster's identity files."""
    origin: Origin | None = None


def identity_of(file: Path) -> ClusterIdentity:
    """Return the identity of the cluster in a store file or a decrypted snapshot.

    Raises:
        StoreError: The file cannot be read.
    """
    meta = msgspec.json.decode(backup.read(file, KUBE_SYSTEM_KEY) or b"{}", type=_Object).metadata
    return ClusterIdentity(meta.uid, meta.creation_timestamp)


@dataclass(frozen=True, slots=True)
class Admitted:
    """The names of the Nodes and join token Secrets that grant access to a cluster."""

    boards: Sequence[str] = ()
    tokens: Sequence[str] = ()


def admitted_by(snapshot: OpenedSnapshot) -> Admitted:
    """Return the Nodes and join tokens that have access to the cluster in a snapshot.

    Raises:
        StoreError: The snapshot cannot be read.
    """
    keys = [record.key for record in backup.read_all(snapshot.state).records]
    prefixes = prefix_of(NODES), path_of(SECRETS, Key(join_tokens.NAMESPACE, join_tokens.SECRET_PREFIX))
    return Admitted(
        *([key.rpartition("/")[2] for key in keys if key.startswith(prefix)] for prefix in prefixes)
    )


def is_new_machine(paths: ServerPaths, snapshot: OpenedSnapshot) -> bool:
    """Return True if no server of the snapshot's cluster has run on this machine.

    Such a machine has no record of the Nodes and tokens that were revoked after the snapshot was taken.
    """
    authority = "tls/client-ca.crt"
    is_same_cluster = snapshot.files.get(authority) in {None, read_identity_files(paths.root).get(authority)}
    has_run = mirror_exists(paths.broker / "boards.json")
    return not (is_same_cluster and has_run) or spent_tokens(paths.broker).has_pending_revocations


def predates_rotation(paths: ServerPaths, snapshot: OpenedSnapshot) -> bool:
    """Return True if the snapshot contains CAs that this server has since replaced.

    Two CAs have a history. Either one is enough, so a lost file cannot bring back keys that were stolen.
    """
    return any(
        snapshot.files.get(name) in authorities(paths.root / name)[1:]
        for name in (SERVER_CA, "tls/broker-ca.crt")
    )


def pre_restore_file(paths: ServerPaths) -> Path:
    """Return the path of the copy of the store from before the last restore."""
    return paths.store.with_name(f"{paths.store.name}.before-restore")


def pre_restore_snapshot(paths: ServerPaths) -> OpenedSnapshot:
    """Return a snapshot of the server's state as it was before the last restore.

    It consists of the store and the files that identify the cluster, such as its CAs.
    """
    return OpenedSnapshot(
        pre_restore_file(paths), files=read_identity_files(paths.root / PRE_RESTORE_IDENTITY_DIR)
    )


def check(paths: ServerPaths, file: Path, *, force: bool) -> ClusterIdentity:
    """Check that a snapshot can replace the server's state.

    Args:
        paths: The paths of the server's files.
        file: The decrypted snapshot.
        force: Whether to accept a snapshot of a different cluster.

    Returns:
        The identity of the cluster that would be replaced. It is empty if the store is missing or damaged.

    Raises:
        RestoreError: The snapshot is from a different cluster.
        StoreError: The store is in use, or the snapshot cannot be read.
    """
    check_unused(paths.store)
    snapshot = identity_of(file)
    try:
        present = identity_of(paths.store) if paths.store.exists() else ClusterIdentity("", "")
    except StoreError:
        # A damaged store is a common reason for a restore, so it is not an error. It is also kept.
        return ClusterIdentity("", "")
    if present.uid and present.uid != snapshot.uid and not force:
        raise RestoreError(
            f"{file} is a snapshot of one cluster ({snapshot}), but {paths.root} holds another "
            f"cluster ({present}). To replace the cluster anyway, use --force"
        )
    return present


@contextmanager
def decrypt_snapshot(
    paths: ServerPaths, file: Path, key_file: Path | None = None
) -> Iterator[OpenedSnapshot]:
    """Decrypt a snapshot into a temporary file that exists until the context exits.

    Args:
        paths: The paths of the server's files.
        file: The snapshot. Only the key proves its origin, so every other format is refused.
        key_file: The file with the backup key. None means the key in the server's directory.

    Raises:
        RestoreError: The key file is missing, or the snapshot cannot be decrypted with it.
        StoreError: The key file is invalid.
    """
    if not file.is_file() or not _starts_with(file, SNAPSHOT_MAGIC):
        raise RestoreError(f"{file} is missing or damaged, or is not an encrypted snapshot of edgekube")
    key_file = key_file or paths.backup_key
    if not mirror_exists(key_file):
        raise RestoreError(
            f"{file} is encrypted, and {key_file} does not exist. Use --key-file FILE with the "
            "key that `edgekube backup key` printed on the old server"
        )
    key = read_key(key_file)
    try:
        content = open_snapshot(file.read_bytes(), key)
    except StoreError as error:
        raise RestoreError(
            f"{file} cannot be read with {key_file}: {error}. If the key has changed since, as in a CA "
            "rotation, pass the earlier key with --key-file"
        ) from error
    private_folder(paths.root)
    state = paths.root / "snapshot.opened"
    write_atomic(state, content.state)
    try:
        yield OpenedSnapshot(state, content.keys, key, content.files, content.origin)
    finally:
        state.unlink(missing_ok=True)


@contextmanager
def empty_snapshot(paths: ServerPaths) -> Iterator[OpenedSnapshot]:
    """Yield a snapshot that contains no objects. Restoring it keeps the cluster's CAs and keys.

    If the encryption key for Secrets is lost, the snapshot has a new one.
    """
    private_folder(paths.root)
    state = paths.root / "snapshot.opened"
    backup.write_new(state, (), 0)
    try:
        yield OpenedSnapshot(state, {} if _encryption_keys(paths) else new_key())
    finally:
        state.unlink(missing_ok=True)


def _encryption_keys(paths: ServerPaths) -> Keys:
    """Return the server's encryption keys for Secrets. The result is empty if they are lost."""
    try:
        return load_keys(paths.encryption_config)
    except (FileNotFoundError, StoreError):
        return {}


def _starts_with(file: Path, magic: bytes) -> bool:
    with file.open("rb") as content:
        return content.read(len(magic)) == magic


class _Journal(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that is needed to complete a restore. `files` holds the files to write, by name."""

    state: bytes
    files: dict[str, bytes]
    revoked: Admitted


def restore_snapshot(
    paths: ServerPaths,
    snapshot: OpenedSnapshot,
    *,
    revoked: Admitted,
    member: bytes = b"",
    succession: bytes = b"",
) -> None:
    """Replace the server's state with a snapshot, and keep a copy of the previous state.

    The keys that encrypt the snapshot's Secrets are added to the server's keys. At its next start, the server
    re-encrypts all Secrets with its own key. Keys that a CA rotation has replaced are not restored.

    Args:
        paths: The paths of the server's files.
        snapshot: The snapshot to restore.
        revoked: The Nodes and tokens that the server deletes at its next start, before it serves requests.
        member: The new content of the etcd membership file, or b"" for a server without etcd.
        succession: The encoded SuccessionRecord if this machine takes over from another server, or b"".

    Raises:
        StoreError, OSError: The restore failed. If it had begun, the server completes it at its next start.
    """
    check_unused(paths.store)
    if predates_rotation(paths, snapshot):
        snapshot = OpenedSnapshot(snapshot.state, snapshot.keys)
    files = {name: data for name, data in snapshot.files.items() if name in server_files.IDENTITY_FILES}
    known = _encryption_keys(paths)
    if snapshot.keys:
        files[server_files.ENCRYPTION_CONFIG] = encode_configuration({**known, **snapshot.keys})
    if snapshot.key and not has_backup_key(paths):
        files[server_files.BACKUP_KEY] = f"{snapshot.key.hex()}\n".encode()
    if member:
        files[paths.member.name] = member
    if succession:
        files[server_files.SUCCESSION] = succession
    former_server = snapshot.origin.node if succession and snapshot.origin else ""
    state = _marked_state(paths, snapshot.state, former_server=former_server)
    journal = _Journal(state=state, files=files, revoked=revoked)
    write_checked(paths.root / PLANNED_JOURNAL, msgspec.msgpack.encode(journal))
    complete_restore(paths)


def _marked_state(paths: ServerPaths, state: Path, *, former_server: str) -> bytes:
    """Return the content of a store file after `mark_restored`."""
    previous: Sequence[Record] = ()
    with suppress(StoreError):
        if paths.store.exists() and identity_of(state).uid in {"", identity_of(paths.store).uid}:
            previous = backup.read_all(paths.store).records
    marked = paths.root / "restore.db.marked"
    try:
        write_marked(state, marked, previous=previous, former_server=former_server)
        return backup.serialize(marked)
    finally:
        marked.unlink(missing_ok=True)


def write_marked(source: Path, target: Path, *, previous: Sequence[Record], former_server: str = "") -> None:
    """Copy a store file, and apply `mark_restored` to its records. Raise StoreError on failure."""
    page = backup.read_all(source)
    records = mark_restored(page.records, previous=previous, former_server=former_server)
    backup.write_new(target, records, max([page.revision, *(each.revision for each in records)]))


def hold_images(paths: ServerPaths) -> None:
    """Make the server keep its pushed images for a while, even if its store no longer refers to them."""
    if paths.images.exists():
        write_atomic(paths.held_images, b"")


def has_backup_key(paths: ServerPaths) -> bool:
    """Return whether the server's backup key or its second copy is intact."""
    try:
        server_files.read_file(paths.root, server_files.BACKUP_KEY)
    except (FileNotFoundError, DamagedFile):
        return False
    return True


def complete_restore(paths: ServerPaths) -> bool:
    """Perform the remaining steps of a restore, and return False if no restore was in progress.

    Every step can be repeated.

    Raises:
        DamagedFile: The journal is damaged.
        StoreError, OSError: A step failed.
    """
    planned = paths.root / PLANNED_JOURNAL
    started = paths.root / STARTED_JOURNAL
    previous = pre_restore_file(paths)
    if planned.exists():
        read_checked(planned)
        previous.unlink(missing_ok=True)
        remove_logs(previous)
        write_identity_files(paths.root / PRE_RESTORE_IDENTITY_DIR, read_identity_files(paths.root))
        sync_folder(paths.root)
        planned.replace(started)
        sync_folder(paths.root)
    for unfinished in paths.root.glob(".restore.*"):
        erase(unfinished)
    if not started.exists():
        return False
    journal = msgspec.msgpack.decode(read_checked(started), type=_Journal)
    hold_images(paths)
    state = paths.root / "restore.db"
    write_atomic(state, journal.state)
    # If an interrupted attempt has already kept the previous store, the current store may be the new one.
    keep = paths.root / "restore.db.replaced" if previous.exists() else previous
    restore(f"sqlite:///{paths.store}", state, keep=keep)
    for name, data in journal.files.items():
        server_files.write_file(paths.root, name, data)
    removed_boards(paths.broker).revoke_at_next_start(journal.revoked.boards)
    spent_tokens(paths.broker).revoke_at_next_start(journal.revoked.tokens)
    for file in paths.root.glob("restore.db*"):
        file.unlink()
    started.replace(started.with_name(started.name + ERASING_SUFFIX))
    sync_folder(paths.root)
    erase_leftovers(paths.root)
    return True
