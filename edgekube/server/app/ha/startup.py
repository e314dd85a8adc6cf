"""Start a server of a multi-server control plane by creating, joining or rejoining the cluster."""

import asyncio
import ipaddress
import logging
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import msgspec

from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.apiserver.store.etcd import EtcdStore, open_store
from edgekube.apiserver.store.sqlite.database_file import locked
from edgekube.config.joining.token_erasure import erase_secret
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib.aio import cancel_and_wait, race
from edgekube.lib.problems import Problem, ProblemError, Problems
from edgekube.lib.supervisor import Component, supervise
from edgekube.server.app.addons import IngressProxy
from edgekube.server.app.ha.replica import Replica
from edgekube.server.ha import etcd_process, joining, migration, split_brain_checks
from edgekube.server.ha.etcd_process import MemberRemoved
from edgekube.server.ha.etcd_supervisor import EtcdSupervisor, MemberDamaged
from edgekube.server.ha.state import (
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
from edgekube.server.security import credentials
from edgekube.server.snapshots.recovery import restore_problem
from edgekube.server.snapshots.restore import KUBE_SYSTEM_KEY, hold_images

log = logging.getLogger(__name__)

EXTERNAL_RETRY_SECONDS = 2.0
THREADS = 32
"""The size of the default thread pool. paho-mqtt connects in a thread, and each unreachable broker blocks
three threads.
"""
REMOVAL_GRACE_SECONDS = 3.0
"""The time for which a removed server keeps running, so that it can respond to the removal request."""


async def serve(options: ServerOptions, problems: Problems, *, ingress: IngressProxy) -> None:
    """Create, join or rejoin the cluster, and run the server until canceled.

    Raises:
        EdgekubeError: The server cannot start, or it is no longer a member of the cluster.
    """
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(THREADS))
    paths = ServerPaths(options.data_dir)
    if not options.store:
        etcd_process.find_program()
    with locked(paths.store):
        state = await _initial_state(options, paths)
        options = effective_options(options, state)
        if options.store:
            await _serve_external(options, state, problems=problems, ingress=ingress)
        else:
            await _serve_member(options, state, problems=problems, ingress=ingress)


async def _initial_state(options: ServerOptions, paths: ServerPaths) -> MemberState:
    """Return this server's cluster membership state at startup, joining first if necessary."""
    state = load_state(paths)
    if state is None and has_etcd_data(paths) and not paths.store.exists() and not options.server:
        raise MembershipError(
            f"this server's cluster membership file {paths.member} is missing. Join again with "
            "--server and --token-file"
        )
    if state is None and options.server:
        if paths.store.exists():
            raise MembershipError(
                f"--server: {paths.root} already holds the data of a cluster. Omit --server to "
                "keep using that cluster, or delete the directory to join another cluster"
            )
        state = await joining.join(options, None)
    if state is None and options.virtual_ip and not paths.store.exists():
        await split_brain_checks.check_virtual_ip(options)
    split_brain_checks.refuse_token_of_another_cluster(options)
    state = state or MemberState(phase=Phase.FOUNDING, is_external=bool(options.store))
    if state.phase is Phase.REMOVED:
        raise _removed_error(paths)
    await asyncio.to_thread(erase_secret, options.token_file)
    if state.phase is Phase.FOUNDING:
        if not options.is_advertise_fixed and ipaddress.ip_address(options.advertise).is_loopback:
            raise MembershipError(
                "this machine has no IP address yet, and a server cannot change its address "
                "later. Specify the address with --advertise"
            )
        state = await split_brain_checks.yield_to_newer_cluster(options, state)
    if state.phase is Phase.FOUNDING:
        # Also use the current time, because a snapshot restored on a new SD card has no record of earlier
        # generations.
        # An external etcd has no members that a restore must replace, so its generation never changes.
        generation = state.generation if state.is_external else max(state.generation, int(time.time()))
        return msgspec.structs.replace(
            state,
            name=state.name or own_name(options),
            address=options.advertise,
            generation=generation,
            peers=(),
        )
    return state


async def _serve_external(
    options: ServerOptions, state: MemberState, *, problems: Problems, ingress: IngressProxy
) -> None:
    paths = ServerPaths(options.data_dir)
    store = open_store(options.store)
    try:
        if state.phase is Phase.FOUNDING:
            state = await migration.import_embedded_store(paths, state, store=store)
        elif state.phase is Phase.JOINING or any(file.exists() for file in paths.traces_of_use):
            await _check_external_data(store, paths)
        secret = credentials.prepare(options, paths)
        await joining.fetch_revocations(paths, state)
        await Replica(options, secret, state=state, durable=store, problems=problems, ingress=ingress).run()
    finally:
        await store.close()


async def _check_external_data(store: EtcdStore, paths: ServerPaths) -> None:
    """Wait until an external etcd responds, and raise ProblemError if it has lost the cluster's data."""
    while True:
        try:
            # Every cluster has this namespace. Counting keys is not enough, because running servers write
            # their own keys into an emptied etcd again.
            if await store.get(KUBE_SYSTEM_KEY) is not None:
                return
            break
        except StoreUnavailable as error:
            log.warning("waiting for the external etcd: %s", error)
            await asyncio.sleep(EXTERNAL_RETRY_SECONDS)
    message = (
        "The external etcd does not hold the data of this cluster. Check the addresses and the key prefix in "
        "--store, or restore etcd with its own tools. Otherwise, stop the other servers, delete any "
        "remaining keys under the prefix, and restore a snapshot on one server"
    )
    raise ProblemError(restore_problem(paths, message, force=True))


async def _serve_member(
    options: ServerOptions, state: MemberState, *, problems: Problems, ingress: IngressProxy
) -> None:
    paths = ServerPaths(options.data_dir)
    is_new = not (paths.tls / "peer.crt").exists()
    secret = credentials.prepare(options, paths)
    if state.phase is Phase.FOUNDING:
        state = await migration.create_etcd_cluster(paths, state, member=etcd_options(options, state))
    elif not has_etcd_data(paths) and not state.peers:
        raise ProblemError(restore_problem(paths, f"The etcd directory {paths.etcd} has no data"))
    elif not (is_new or has_etcd_data(paths)) or await joining.is_superseded(paths, state):
        state = await _rejoin(options, state, problems=problems)
        secret = credentials.prepare(options, paths)
    await joining.fetch_revocations(paths, state)
    migration.set_store_aside(paths)
    store = EtcdStore(etcd_options(options, state).client())
    replica = Replica(options, secret, state=state, durable=store, problems=problems, ingress=ingress)
    supervisor = EtcdSupervisor(
        etcd_options(options, state),
        problems,
        membership=lambda: replica.state,
        restore_problem=partial(restore_problem, paths),
    )

    async def run_replica() -> None:
        await supervisor.wait_verified()
        await replica.run()

    # etcd stops after everything else, so that the server can still release its lease.
    member = asyncio.create_task(supervise(Component("etcd", supervisor.run)), name="etcd")
    try:
        await race(run_replica(), _until_removed(member, replica, paths=paths))
    finally:
        await store.close()
        await cancel_and_wait(member)


async def _rejoin(options: ServerOptions, state: MemberState, *, problems: Problems) -> MemberState:
    """Join the other servers again with an empty etcd member, and return the new membership state."""
    waiting = Problem(
        reason="EtcdRejoining",
        message="This server has no usable etcd data, and is waiting to join the other servers again",
        values={"peers": ", ".join(state.peers)},
    )
    problems.report(waiting)
    hold_images(ServerPaths(options.data_dir))
    state = await joining.join(options, state)
    problems.clear(waiting.reason)
    problems.repaired(
        "EtcdMemberReplaced",
        f"The etcd data of server {state.name} was damaged, missing or older than a restore. The server has "
        "joined the cluster again and copies the data from the other servers.",
    )
    return state


async def _until_removed(member: "asyncio.Task[None]", replica: Replica, *, paths: ServerPaths) -> None:
    try:
        await asyncio.shield(member)
    except ExceptionGroup as error:
        if error.subgroup(MemberDamaged):
            # The service manager restarts the server, which then finds no etcd data and rejoins.
            set_etcd_data_aside(paths)
        if not error.subgroup(MemberRemoved):
            raise
        if replica.state.phase is Phase.JOINING:
            set_etcd_data_aside(paths)
            raise MembershipError(
                "the other servers could not reach this server's etcd. Make sure that they can "
                "connect to the etcd ports of this server"
            ) from error
        replica.state = save_state(paths, replica.state, phase=Phase.REMOVED)
        await asyncio.sleep(REMOVAL_GRACE_SECONDS)
        raise _removed_error(paths) from error


def _removed_error(paths: ServerPaths) -> MembershipError:
    return MembershipError(
        f"this server was removed from its cluster. To join again, delete {paths.root} and start "
        "the server with --server and --token-file"
    )
