"""Create the files of a server on a node, from the snapshot that the node holds for its dead server."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from edgekube.apiserver.store.sqlite import backup
from edgekube.config import membership
from edgekube.config.joining import trust
from edgekube.config.joining.client import JoinRefused, ServerUnavailable, fetch_authority
from edgekube.config.options import API_PORT
from edgekube.config.paths import AgentPaths
from edgekube.config.websocket import FORWARDED_API_URL
from edgekube.lib import pki
from edgekube.lib.filesystem.checked import mirror_exists
from edgekube.lib.net.hosts import url_host
from edgekube.server.security.ca_rotation import SERVER_CA
from edgekube.server.snapshots import restore
from edgekube.server.snapshots.archive import Origin, record_key_export
from edgekube.server.snapshots.restore import OpenedSnapshot, RestoreError
from edgekube.server.snapshots.restored_records import VolumeObjects
from edgekube.server.snapshots.server_lock import exclusive_use
from edgekube.server.snapshots.succession import read_record


@contextmanager
def open_copy(agent: AgentPaths, key_file: Path | None) -> Iterator[tuple[OpenedSnapshot, Origin]]:
    """Decrypt the snapshot that a node holds. Raise RestoreError unless the node's server has created it."""
    paths = agent.local_server
    file = agent.server_snapshot
    if not file.exists():
        raise RestoreError(
            "this node holds no snapshot of the server. Run the command on another node at the server's site"
        )
    try:
        with restore.decrypt_snapshot(paths, file, key_file) as snapshot:
            if snapshot.origin is None:
                raise RestoreError(f"{file} is damaged, or is not the snapshot that the server has sent")
            if pki.fingerprint(snapshot.files[SERVER_CA]) != trust.known_authority(agent):
                raise RestoreError(f"{file} is from another cluster, or from before a CA rotation")
            yield snapshot, snapshot.origin
    finally:
        # The agent reserves memory for a server if this directory exists, so do not leave an empty one.
        with suppress(OSError):
            paths.root.rmdir()


def volume_objects(snapshot: OpenedSnapshot) -> VolumeObjects:
    """Return the objects that concern volumes. Raise StoreError if the snapshot cannot be read."""
    return VolumeObjects(backup.read_all(snapshot.state).records)


def is_restored(agent: AgentPaths, origin: Origin) -> bool:
    """Return whether an earlier attempt has restored the snapshot. The server may have newer data by now."""
    paths = agent.local_server
    if any((paths.root / name).exists() for name in (restore.PLANNED_JOURNAL, restore.STARTED_JOURNAL)):
        with exclusive_use(paths):
            restore.complete_restore(paths)
    return origin.succession.secret in read_record(paths).predecessors


def require_no_server(agent: AgentPaths, origin: Origin) -> None:
    """Raise RestoreError if the server still responds, or if another holder has already taken over."""
    port = origin.settings.get("port", API_PORT)
    holders = [f"https://{url_host(address)}:{port}" for address in origin.succession.holders.values()]
    for url in (membership.load(agent.membership).server, FORWARDED_API_URL, *holders):
        with suppress(ServerUnavailable, JoinRefused):
            fetch_authority(url, trust.known_authority(agent))
            where = "this node's wss:// URL" if url == FORWARDED_API_URL else url
            raise RestoreError(f"a server of this cluster is running at {where}, so nothing was changed")


def restore_copy(
    agent: AgentPaths, snapshot: OpenedSnapshot, *, origin: Origin, removed: Sequence[str], keep_tokens: bool
) -> None:
    """Restore the snapshot without the old server's node, so that the volumes of that node fail over.

    Args:
        removed: Further nodes that the new server must refuse.
    """
    paths = agent.local_server
    admitted = restore.admitted_by(snapshot)
    if unknown := set(removed).difference(admitted.boards):
        raise RestoreError(
            f"--remove-node: these nodes are not in the snapshot: {', '.join(sorted(unknown))}"
        )
    if mirror_exists(paths.name):
        raise RestoreError(f"{paths.root} holds the files of an earlier server. Move that directory away")
    revoked = restore.Admitted(
        [name for name in admitted.boards if name in {origin.node, *removed}],
        () if keep_tokens else admitted.tokens,
    )
    record = msgspec.json.encode(origin.succession.successor())
    with exclusive_use(paths):
        record_key_export(paths, snapshot.key.hex())
        restore.restore_snapshot(paths, snapshot, revoked=revoked, succession=record)
