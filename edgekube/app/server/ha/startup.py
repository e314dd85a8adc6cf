"""The start of a server of several: it founds the cluster, joins it, or takes up its place again."""

import asyncio
import ipaddress
import logging
import time
from concurrent.futures import ThreadPoolExecutor

import msgspec

from edgekube.app.server.ha.replica import Replica
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.ha import etcd_process, founding, joining, migration
from edgekube.ha.etcd_process import MemberRemoved
from edgekube.ha.state import (
    MembershipError,
    MemberState,
    Phase,
    effective_options,
    etcd_options,
    has_etcd_data,
    load_state,
    own_name,
    save_state,
    set_etcd_data_aside,
)
from edgekube.lib.aio import drop, race
from edgekube.security import credentials
from edgekube.store.etcd import EtcdStore, open_store
from edgekube.store.sqlite.database_file import locked

log = logging.getLogger(__name__)

THREADS = 32
"""paho connects in a thread, and each dead broker keeps three of them waiting."""
LAST_ANSWER_SECONDS = 3.0
"""For which a removed server goes on: it may have been asked to leave itself."""


async def serve(options: ServerOptions) -> None:
    """Run until cancelled; raises EdgekubeError."""
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(THREADS))
    paths = ServerPaths(options.data_dir)
    if not options.store:
        etcd_process.find_program()
    with locked(paths.store):
        state = await _first_state(options, paths)
        options = effective_options(options, state)
        if options.store:
            await _serve_external(options, state)
        else:
            await _serve_member(options, state)


async def _first_state(options: ServerOptions, paths: ServerPaths) -> MemberState:
    state = load_state(paths)
    if state is None and has_etcd_data(paths) and not paths.store.exists() and not options.server:
        raise MembershipError(f"{paths.member} is missing; join again with --server and --token-file")
    if state is None and options.server:
        if paths.store.exists():
            raise MembershipError(
                f"--server: {paths.root} has a cluster of its own; leave out --server to go on with it, or remove it to join another"
            )
        state = await joining.join(options, None)
    if state is None and options.virtual_ip and not paths.store.exists():
        await founding.check_virtual_ip(options)
    founding.refuse_token_of_another_cluster(options)
    state = state or MemberState(phase=Phase.FOUNDING, is_external=bool(options.store))
    if state.phase is Phase.REMOVED:
        raise _removed(paths)
    if state.phase is Phase.FOUNDING:
        if not options.settled and ipaddress.ip_address(options.advertise).is_loopback:
            raise MembershipError(
                "this machine has no address yet, and a member keeps its first; use --advertise"
            )
        state = await founding.give_way(options, state)
    if state.phase is Phase.FOUNDING:
        # The time, too: a snapshot restored on a new card knows no earlier generation.
        generation = max(state.generation, int(time.time()))
        return msgspec.structs.replace(
            state,
            name=state.name or own_name(options),
            address=options.advertise,
            generation=generation,
            peers=(),
        )
    return state


async def _serve_external(options: ServerOptions, state: MemberState) -> None:
    paths = ServerPaths(options.data_dir)
    store = open_store(options.store)
    try:
        if state.phase is Phase.FOUNDING:
            state = await migration.move_in(paths, state, store=store)
        await Replica(options, credentials.prepare(options, paths), state=state, durable=store).run()
    finally:
        await store.close()


async def _serve_member(options: ServerOptions, state: MemberState) -> None:
    paths = ServerPaths(options.data_dir)
    is_new = not (paths.tls / "peer.crt").exists()
    secret = credentials.prepare(options, paths)
    if state.phase is Phase.FOUNDING:
        state = await migration.found(paths, state, member=etcd_options(options, state))
    elif not has_etcd_data(paths) and not state.peers:
        raise MembershipError(f"{paths.etcd} has no data; restore them: sudo edgekube snapshot restore FILE")
    elif not (is_new or has_etcd_data(paths)) or await joining.is_superseded(paths, state):
        log.warning("the cluster was reset or restored, or this member has no data: joining it empty")
        state = await joining.join(options, state)
        secret = credentials.prepare(options, paths)
    migration.set_store_aside(paths)
    store = EtcdStore(etcd_options(options, state).client())
    replica = Replica(options, secret, state=state, durable=store)
    # etcd outlives the rest by a moment, in which the lease is given back.
    member = asyncio.create_task(etcd_process.supervise(etcd_options(options, state)), name="etcd")
    try:
        await race(replica.run(), _until_removed(member, replica, paths=paths))
    finally:
        await store.close()
        await drop(member)


async def _until_removed(member: "asyncio.Task[None]", replica: Replica, *, paths: ServerPaths) -> None:
    try:
        await asyncio.shield(member)
    except MemberRemoved as error:
        if replica.state.phase is Phase.JOINING:
            set_etcd_data_aside(paths)
            raise MembershipError(
                "the other servers did not reach this one's etcd; open its ports to them"
            ) from error
        replica.state = save_state(paths, replica.state, phase=Phase.REMOVED)
        await asyncio.sleep(LAST_ANSWER_SECONDS)
        raise _removed(paths) from error


def _removed(paths: ServerPaths) -> MembershipError:
    return MembershipError(
        f"this server was removed from its cluster; to join again, remove {paths.root} and start it with --server and --token-file"
    )
