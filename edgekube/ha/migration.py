"""
Moves a stopped server's state between etcd and the embedded store; resets and restores go the same way.

The state is whole in one of the two at every moment, and `ServerPaths.member` says in which.
"""

import asyncio
import logging
import secrets
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from pathlib import Path

from edgekube.config.paths import ServerPaths
from edgekube.ha import etcd_process
from edgekube.ha.etcd_process import EtcdOptions
from edgekube.ha.joining import generations_of
from edgekube.ha.state import (
    MembershipError,
    MemberState,
    Phase,
    flag_of,
    has_etcd_data,
    load_state,
    save_state,
    set_etcd_data_aside,
)
from edgekube.lib import pki
from edgekube.lib.aio import race
from edgekube.lib.errors import EdgekubeError
from edgekube.store.etcd import EtcdStore
from edgekube.store.etcd.client import TlsFiles
from edgekube.store.sqlite import backup
from edgekube.store.sqlite.database_file import check_unused, locked

log = logging.getLogger(__name__)

START_SECONDS = 120.0
PRIVATE_PORT = 22379


async def found(paths: ServerPaths, state: MemberState, *, member: EtcdOptions) -> MemberState:
    """Make a new etcd of one member, with all that the embedded store has; raises EdgekubeError."""
    set_etcd_data_aside(paths)
    with closing(member.client(timeout=START_SECONDS)) as client:
        return await race(move_in(paths, state, store=EtcdStore(client)), etcd_process.run_once(member))


async def move_in(paths: ServerPaths, state: MemberState, *, store: EtcdStore) -> MemberState:
    """Fill an empty store on etcd with all that the embedded one has; raises EdgekubeError."""
    if await store.count():
        raise MembershipError(
            "--store: this etcd has a cluster already; join it with --server and --token-file, or name another prefix"
        )
    if paths.store.exists():
        page = backup.read_all(paths.store)
        await store.load(page)
        log.info("moved %d objects from %s to etcd", len(page.records), paths.store)
    state = save_state(paths, state, phase=Phase.MEMBER)
    set_store_aside(paths)
    return state


def set_store_aside(paths: ServerPaths) -> None:
    """Keep the embedded store of a server that uses etcd under another name."""
    if paths.store.exists():
        paths.store.replace(paths.store.with_name(f"{paths.store.name}.before-etcd"))


def to_etcd(paths: ServerPaths) -> None:
    """Have the next start move the embedded store into etcd; raises EdgekubeError."""
    etcd_process.find_program()
    if load_state(paths) is None:
        if not paths.store.exists():
            raise MembershipError(f"{paths.store}: no such file; name the server's directory by --data-dir")
        check_unused(paths.store)
        save_state(paths, MemberState(phase=Phase.FOUNDING))


def to_sqlite(paths: ServerPaths) -> list[str]:
    """Make the only server a single one; return the flags that it had from the cluster. Raises EdgekubeError."""
    state = _own_member(paths)
    if state.peers and state.phase is not Phase.FOUNDING:
        raise MembershipError(
            f"the cluster has more servers ({', '.join(state.peers)}); remove them first by `edgekube etcd leave NAME`, "
            "or, if they are lost, by `edgekube server --cluster-reset`"
        )
    _export(paths, state)
    paths.member.unlink()
    set_etcd_data_aside(paths)
    return [flag_of(name, value) for name, value in state.settings.items() if name != "virtual_ip"]


def reset(paths: ServerPaths) -> None:
    """Have the next start found the cluster anew, from what this member has; raises EdgekubeError."""
    state = _own_member(paths)
    if running := asyncio.run(generations_of(paths, state)):
        raise MembershipError(
            f"other servers are running ({', '.join(sorted(running))}), and a reset would discard what they have; "
            "start this one as usual, or stop them first"
        )
    _export(paths, state)
    _begin_generation(paths, state)


@contextmanager
def restoring(paths: ServerPaths) -> Iterator[None]:
    """Give a member an embedded store to restore into; if that succeeds, its next start founds the cluster anew."""
    if not paths.member.exists():
        yield
        return
    state = _own_member(paths)
    try:
        _export(paths, state)
    except EdgekubeError as error:
        # Damaged data are the very reason to restore; they are kept, too.
        log.warning("the present state cannot be read: %s", error)
    yield
    _begin_generation(paths, state)


def _own_member(paths: ServerPaths) -> MemberState:
    state = load_state(paths)
    if state is None or state.is_external:
        raise MembershipError(f"the server in {paths.root} has no etcd member of its own")
    if state.phase is Phase.REMOVED:
        raise MembershipError(
            f"the server in {paths.root} was removed from its cluster; use one that was not"
        )
    check_unused(paths.store)
    return state


def _begin_generation(paths: ServerPaths, state: MemberState) -> None:
    save_state(
        paths,
        state,
        phase=Phase.FOUNDING,
        generation=state.generation + 1,
        initial_cluster="",
        address="",
    )


def _export(paths: ServerPaths, state: MemberState) -> None:
    """Write the embedded store from a copy of the member's data, which needs no quorum."""
    if state.phase is Phase.FOUNDING:
        return
    if not has_etcd_data(paths):
        raise MembershipError(
            f"{paths.etcd} has no data; use another server, or: sudo edgekube snapshot restore FILE"
        )
    folder = paths.root / "etcd.export"
    with locked(paths.store):
        shutil.rmtree(folder, ignore_errors=True)
        try:
            shutil.copytree(paths.etcd, folder / "data", ignore=shutil.ignore_patterns("*.tmp"))
            asyncio.run(_snapshot(_private_member(state.name, folder), folder / "state.db"))
            backup.bump(folder / "state.db", paths.store)
        finally:
            shutil.rmtree(folder, ignore_errors=True)


def _private_member(name: str, folder: Path) -> EtcdOptions:
    """Return a member on the loopback with a CA of its own, so that no other server can hear it."""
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
    store = EtcdStore(member.client(timeout=START_SECONDS))

    async def save() -> None:
        try:
            await store.snapshot(file)
        finally:
            await store.close()

    await race(save(), etcd_process.run_once(member))
