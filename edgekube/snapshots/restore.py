"""Restores a snapshot into a stopped server, and keeps the state that it replaces."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from edgekube.api.edge import join_tokens
from edgekube.api.kinds.core_v1 import NAMESPACES, NODES, SECRETS
from edgekube.api.resource import Key
from edgekube.apiserver.cache.store_keys import path_of, prefix_of
from edgekube.config.paths import ServerPaths
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.files import private_folder, write_atomic
from edgekube.security.identity_files import read_identity_files, write_identity_files
from edgekube.security.revocations import removed_boards, spent_tokens
from edgekube.security.secrets_encryption import configuration_of, load_keys
from edgekube.snapshots.archive import MAGIC, open_snapshot, read_key
from edgekube.store.base import StoreError
from edgekube.store.open import restore
from edgekube.store.sqlite import backup
from edgekube.store.sqlite.database_file import check_unused

SYSTEM = path_of(NAMESPACES, Key("", "kube-system"))
KEPT_IDENTITY = "identity.before-restore"


class RestoreError(EdgekubeError):
    """The snapshot was not restored; nothing has changed."""


class _Meta(msgspec.Struct, rename="camel"):
    uid: str = ""
    creation_timestamp: str = ""


class _Object(msgspec.Struct):
    metadata: _Meta = msgspec.field(default_factory=_Meta)


@dataclass(frozen=True, slots=True)
class ClusterIdentity:
    """Identity of a cluster: uid and creation time of its kube-system namespace."""

    uid: str
    created: str

    def __str__(self) -> str:
        return f"{self.uid}, created {self.created}" if self.uid else "unknown"


@dataclass(frozen=True, slots=True)
class OpenedSnapshot:
    """A decrypted snapshot: the store's file, the keys of the Secrets in it, and the snapshot's own key."""

    state: Path
    keys: Mapping[str, bytes] = field(default_factory=dict)
    key: bytes = b""
    files: Mapping[str, bytes] = field(default_factory=dict)
    """The cluster's identity files."""


def identity_of(file: Path) -> ClusterIdentity:
    """Return the identity of the cluster in a store or snapshot; raises StoreError."""
    meta = msgspec.json.decode(backup.read(file, SYSTEM) or b"{}", type=_Object).metadata
    return ClusterIdentity(meta.uid, meta.creation_timestamp)


@dataclass(frozen=True, slots=True)
class Admitted:
    """Names of Nodes, and of join tokens' Secrets."""

    boards: Sequence[str] = ()
    tokens: Sequence[str] = ()


def admitted_by(snapshot: OpenedSnapshot) -> Admitted:
    """Return who a snapshot lets into the cluster; raises StoreError."""
    keys = [record.key for record in backup.read_all(snapshot.state).records]
    prefixes = prefix_of(NODES), path_of(SECRETS, Key(join_tokens.NAMESPACE, join_tokens.SECRET_PREFIX))
    return Admitted(
        *([key.rpartition("/")[2] for key in keys if key.startswith(prefix)] for prefix in prefixes)
    )


def is_new_machine(paths: ServerPaths, snapshot: OpenedSnapshot) -> bool:
    """Tell whether no server of the snapshot's cluster has run here, which would know what was revoked since."""
    authority = "tls/client-ca.crt"
    is_ours = snapshot.files.get(authority) in {None, read_identity_files(paths.root).get(authority)}
    has_run = (paths.broker / "boards.json").exists() and not spent_tokens(paths.broker).awaits_start
    return not (is_ours and has_run)


def revoke(paths: ServerPaths, revoked: Admitted) -> None:
    """Have the server's next start delete these, before it answers anybody; raises OSError."""
    removed_boards(paths.broker).revoke_at_next_start(revoked.boards)
    spent_tokens(paths.broker).revoke_at_next_start(revoked.tokens)


def kept_file(paths: ServerPaths) -> Path:
    """Return where the state before the last restore is."""
    return paths.store.with_name(f"{paths.store.name}.before-restore")


def kept_snapshot(paths: ServerPaths) -> OpenedSnapshot:
    """Return the state and the identity files before the last restore."""
    return OpenedSnapshot(kept_file(paths), files=read_identity_files(paths.root / KEPT_IDENTITY))


def check(paths: ServerPaths, file: Path, *, force: bool) -> ClusterIdentity:
    """Return whose state `file` would replace; raises RestoreError, StoreError."""
    check_unused(paths.store)
    snapshot = identity_of(file)
    try:
        present = identity_of(paths.store) if paths.store.exists() else ClusterIdentity("", "")
    except StoreError:
        # A damaged store is the very reason to restore one; it is kept, too.
        return ClusterIdentity("", "")
    if present.uid and present.uid != snapshot.uid and not force:
        raise RestoreError(
            f"{file} is a snapshot of another cluster ({snapshot}) than the one in {paths.root} ({present}); "
            "to replace it nevertheless, use --force"
        )
    return present


@contextmanager
def opened(paths: ServerPaths, file: Path, key_file: Path | None = None) -> Iterator[OpenedSnapshot]:
    """
    Decrypt a snapshot for as long as the context is open; a plain store's file is taken as it is.

    Without `key_file` the key is that of the server's directory. Raises StoreError, RestoreError.
    """
    if not file.is_file() or not _begins(file, MAGIC):
        yield OpenedSnapshot(file)
        return
    key_file = key_file or paths.snapshot_key
    if not key_file.exists():
        raise RestoreError(
            f"{file} is encrypted, and {key_file} is not there: use --key-file FILE with what "
            "`edgekube snapshot key` printed on the old server"
        )
    key = read_key(key_file)
    try:
        content = open_snapshot(file.read_bytes(), key)
    except StoreError as error:
        raise RestoreError(f"{file} cannot be read with {key_file}: {error}") from error
    private_folder(paths.root)
    state = paths.root / "snapshot.opened"
    write_atomic(state, content.state)
    try:
        yield OpenedSnapshot(state, content.keys, key, content.files)
    finally:
        state.unlink(missing_ok=True)


def _begins(file: Path, magic: bytes) -> bool:
    with file.open("rb") as content:
        return content.read(len(magic)) == magic


def put_back(paths: ServerPaths, snapshot: OpenedSnapshot) -> None:
    """
    Replace the server's state by a snapshot; the old state is kept. What fails changes nothing. Raises StoreError.

    The server learns the snapshot's keys first; its next start encrypts all Secrets with its own.
    """
    known = load_keys(paths.encryption_config) if paths.encryption_config.exists() else {}
    if snapshot.keys.keys() - known.keys():
        write_atomic(paths.encryption_config, configuration_of({**known, **snapshot.keys}))
    if snapshot.key and not paths.snapshot_key.exists():
        write_atomic(paths.snapshot_key, f"{snapshot.key.hex()}\n".encode())
    restore(f"sqlite:///{paths.store}", snapshot.state, keep=kept_file(paths))
    write_identity_files(paths.root / KEPT_IDENTITY, read_identity_files(paths.root))
    write_identity_files(paths.root, snapshot.files)
