"""Move a stopped server's state between the embedded SQLite store and etcd.

Cluster resets and snapshot restores use the same steps: the state is exported to the embedded store and then
loaded into a new etcd.

At every moment, one of the two stores holds the complete state. The file `ServerPaths.member` records which
one.
"""

import asyncio
import logging
import secrets
import shutil
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import msgspec

from edgekube.apiserver.store.etcd import EtcdStore
from edgekube.apiserver.store.etcd.client import TlsFiles
from edgekube.apiserver.store.sqlite import backup
from edgekube.apiserver.store.sqlite.database_file import check_unused, locked
from edgekube.apiserver.store.sqlite.integrity import check_not_lost
from edgekube.config.paths import ServerPaths
from edgekube.lib import pki
from edgekube.lib.aio import race
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.checked import remove_mirrored
from edgekube.server.ha import etcd_process
from edgekube.server.ha.etcd_process import EtcdOptions
from edgekube.server.ha.joining import peer_generations
from edgekube.server.ha.state import (
    MembershipError,
    MemberState,
    Phase,
    flag_of,
    has_etcd_data,
    load_state,
    save_state,
    set_etcd_data_aside,
)
from edgekube.server.snapshots.restore import hold_images, write_marked

log = logging.getLogger(__name__)

START_TIMEOUT_SECONDS = 120.0
PRIVATE_PORT = 22379


async def create_etcd_cluster(paths: ServerPaths, state: MemberState, *, member: EtcdOptions) -> MemberState:
    """Create a new single-member etcd cluster and copy the embedded SQLite store into it.

    Args:
        paths: The paths of the server's files.
        state: The server's record of its etcd membership, in the phase FOUNDING (creating a new cluster).
        member: The settings of the etcd process, which runs only during the copy.

    Returns:
        The updated and saved record. Its phase is MEMBER, which means that the server now uses etcd.

    Raises:
        EdgekubeError: etcd failed, or the data could not be copied.
    """
    set_etcd_data_aside(paths)
    with closing(member.client(timeout=START_TIMEOUT_SECONDS)) as client:
        return await race(
            import_embedded_store(paths, state, store=EtcdStore(client)), etcd_process.run_once(member)
        )


async def import_embedded_store(paths: ServerPaths, state: MemberState, *, store: EtcdStore) -> MemberState:
    """Copy the embedded SQLite store into an empty etcd store, and switch the server to etcd.

    Args:
        paths: The paths of the server's files.
        state: The server's record of its etcd membership.
        store: The destination store.

    Returns:
        The updated and saved record. Its phase is MEMBER, which means that the server now uses etcd.

    Raises:
        EdgekubeError: The etcd store is not empty, or the data could not be copied.
    """
    if await store.count():
        raise MembershipError(
            "--store: this etcd already holds the data of a cluster. Join that cluster with --server and "
            "--token-file, or use another key prefix"
        )
    check_not_lost(paths.store, later_files=paths.traces_of_use)
    if paths.store.exists():
        page = backup.read_all(paths.store)
        await store.load(page)
        log.info("moved %d objects from %s to etcd", len(page.records), paths.store)
    state = save_state(paths, state, phase=Phase.MEMBER)
    set_store_aside(paths)
    return state


def set_store_aside(paths: ServerPaths) -> None:
    """Rename the SQLite database to `state.db.before-etcd`, because the server now uses etcd."""
    backup.set_aside(paths.store, paths.store.with_name(f"{paths.store.name}.before-etcd"))


def to_etcd(paths: ServerPaths) -> None:
    """Make the server move its embedded store into etcd at the next start.

    Raises:
        EdgekubeError: etcd is not installed, or the store is missing or in use.
    """
    etcd_process.find_program()
    if load_state(paths) is None:
        if not paths.store.exists():
            raise MembershipError(
                f"{paths.store}: no such file. Specify the server's directory with --data-dir"
            )
        check_unused(paths.store)
        save_state(paths, MemberState(phase=Phase.FOUNDING))


def to_sqlite(paths: ServerPaths) -> list[str]:
    """Move the data of the last remaining server from etcd back to the embedded SQLite store.

    Returns:
        The `edgekube server` flags that reproduce the settings that this server had received from the
        cluster.

    Raises:
        EdgekubeError: The cluster has other servers, or the data cannot be exported.
    """
    state = _load_local_member(paths)
    if state.peers and state.phase is not Phase.FOUNDING:
        raise MembershipError(
            "cannot move the cluster state from etcd to SQLite, because the cluster has more "
            f"servers ({', '.join(state.peers)}). Remove them first with `edgekube admin etcd remove "
            "NAME`. If they are permanently lost, run `edgekube server --cluster-reset`"
        )
    _export(paths, state)
    remove_mirrored(paths.member)
    set_etcd_data_aside(paths)
    return [flag_of(name, value) for name, value in state.settings.items() if name != "virtual_ip"]


def reset(paths: ServerPaths) -> None:
    """Make the server create a new single-member etcd cluster from its data at the next start.

    Raises:
        EdgekubeError: Other servers are running, or the data cannot be exported.
    """
    state = _load_local_member(paths)
    if running := asyncio.run(peer_generations(paths, state)):
        raise MembershipError(
            f"other servers are running ({', '.join(sorted(running))}), and a reset would "
            "discard their data. Start this server without a reset, or stop the others first"
        )
    _export(paths, state)
    if state.peers and state.phase is not Phase.FOUNDING:
        # This member may have missed the last writes of the others, so its data counts as a snapshot.
        write_marked(paths.store, paths.store, previous=backup.read_all(paths.store).records)
        hold_images(paths)
    save_state(paths, _next_generation(state))


def prepare_restore(paths: ServerPaths, *, force: bool = False) -> bytes:
    """Prepare a server that uses etcd for a snapshot restore.

    The current state is exported to the embedded store, which the restore then replaces.

    Args:
        paths: The paths of the server's files.
        force: Whether to accept a server with an external etcd. Its state is not exported, and its next start
            fails unless that etcd is empty.

    Returns:
        The content of the membership file that the restore must write, so that the next start creates a new
        single-member cluster. It is empty for a server without etcd.
    """
    if (state := load_state(paths)) is None:
        return b""
    if state.is_external and state.phase is not Phase.REMOVED:
        if not force:
            raise MembershipError(
                f"the server in {paths.root} uses an external etcd. To restore a snapshot into it, stop all "
                "servers, delete the keys under its prefix, and run `edgekube backup restore` with --force"
            )
        return msgspec.json.encode(msgspec.structs.replace(state, phase=Phase.FOUNDING))
    state = _load_local_member(paths)
    try:
        _export(paths, state)
    except EdgekubeError as error:
        # Damaged data is a common reason for a restore, so it is not an error. The data is kept.
        log.warning(
            "the current cluster state cannot be read from etcd, and the snapshot is restored anyway: %s",
            error,
        )
    return msgspec.json.encode(_next_generation(state))


def _load_local_member(paths: ServerPaths) -> MemberState:
    """Load the etcd membership record of a stopped server that runs etcd itself.

    Raise an error if the server has no etcd member, was removed from its cluster, or is still running.
    """
    state = load_state(paths)
    if state is None or state.is_external:
        raise MembershipError(
            f"the server in {paths.root} has no etcd member of its own. This operation requires a "
            "server that runs etcd itself"
        )
    if state.phase is Phase.REMOVED:
        raise MembershipError(
            f"the server in {paths.root} was removed from its cluster. Use a server that is still a member"
        )
    check_unused(paths.store)
    return state


def _next_generation(state: MemberState) -> MemberState:
    return msgspec.structs.replace(
        state,
        phase=Phase.FOUNDING,
        generation=state.generation + 1,
        is_superseded=False,
        initial_cluster="",
        address="",
    )


def _export(paths: ServerPaths, state: MemberState) -> None:
    """Export the etcd data to the embedded SQLite store.

    The export runs on a copy of the etcd data directory, so it needs no quorum. A damaged value stays
    damaged, and the server quarantines its object.
    """
    if state.phase is Phase.FOUNDING:
        return
    if not has_etcd_data(paths):
        raise MembershipError(
            f"cannot export the cluster state from etcd: {paths.etcd} has no data. Use another "
            "server, or run: sudo edgekube backup restore FILE"
        )
    folder = paths.root / "etcd.export"
    with locked(paths.store):
        shutil.rmtree(folder, ignore_errors=True)
        try:
            # Do not follow links. A compromised etcd could use one to get a copy of a CA key.
            shutil.copytree(
                paths.etcd, folder / "data", symlinks=True, ignore=shutil.ignore_patterns("*.tmp")
            )
            asyncio.run(_snapshot(_private_member(state.name, folder), folder / "state.db"))
            backup.bump(folder / "state.db", paths.store)
        finally:
            shutil.rmtree(folder, ignore_errors=True)


def _private_member(name: str, folder: Path) -> EtcdOptions:
    """Return the settings of a temporary etcd that no other server can connect to.

    It listens on a random loopback address and has its own CA.
    """
    address = f"127.{'.'.join(str(1 + secrets.randbelow(254)) for _ in range(3))}"
    now = datetime.now(UTC)
    tls = TlsFiles(authority=folder / "ca.crt", certificate=folder / "peer.crt", key=folder / "peer.key")
    authority = pki.new_authority("export-ca", now)
    tls.authority.write_bytes(authority.certificate)
    pki.issue(authority, pki.Subject(name="export", hosts=(address,), is_peer=True), now).save(
        tls.certificate, tls.key
    )
    return EtcdOptions(
        name=name,
        address=address,
        port=PRIVATE_PORT,
        directory=folder / "data",
        tls=tls,
        flags=("--force-new-cluster",),
    )


async def _snapshot(member: EtcdOptions, file: Path) -> None:
    store = EtcdStore(member.client(timeout=START_TIMEOUT_SECONDS))

    async def save() -> None:
        try:
            records = (await store.export()).records
            await asyncio.to_thread(backup.write_new, file, records, await store.highest_revision())
        finally:
            await store.close()
        if damaged := [record.key for record in records if record.damage]:
            log.warning(
                "these values in etcd are damaged, and their objects stay quarantined: %s. After the server "
                "has started, `edgekube status` shows how to recover them",
                ", ".join(damaged),
            )

    await race(save(), etcd_process.run_once(member))
