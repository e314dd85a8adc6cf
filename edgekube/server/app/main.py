"""Run `edgekube server`, which is the whole control plane in one process plus a supervised MQTT broker."""

import asyncio
import contextlib
import gc
import logging
import os
import signal
from functools import partial

import uvloop

from edgekube.api.kinds.core_v1 import NODES
from edgekube.apiserver.aggregation.extension_server import tls_context
from edgekube.apiserver.store.base import StoreError
from edgekube.apiserver.store.open import open_store
from edgekube.apiserver.store.sqlite import SqliteStore
from edgekube.apiserver.store.sqlite.database_file import path_of
from edgekube.apiserver.store.sqlite.integrity import check_not_lost
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths, create_private_directories
from edgekube.host.service.health_socket import HealthFiles, HealthPublisher
from edgekube.host.service.service_notify import ServiceNotifier, is_listening
from edgekube.lib.aio import race
from edgekube.lib.filesystem.checked import mirror_exists
from edgekube.lib.filesystem.files import write_changed
from edgekube.lib.filesystem.reserve import DiskReserve
from edgekube.lib.health_checks import keep_reporting
from edgekube.lib.problems import Problems
from edgekube.lib.process import open_files, single_heap
from edgekube.lib.supervisor import Component, LoopGroup, Restart, supervise
from edgekube.protocol.echo import BrokerEcho
from edgekube.protocol.mqtt import open_transport
from edgekube.protocol.streams import NodeStreamGateway
from edgekube.protocol.topics import Topics
from edgekube.server.app.addons import IngressProxy
from edgekube.server.app.config import downward_transport, hub_transport
from edgekube.server.app.control_plane import ControlPlane
from edgekube.server.app.machine import check_machine
from edgekube.server.app.store_damage import refusing_damaged_store
from edgekube.server.cloud.open import open_cloud
from edgekube.server.security import credentials
from edgekube.server.security.credentials import Credentials
from edgekube.server.security.rotation_service import RestartRequested
from edgekube.server.security.secrets_encryption import SecretsEncryption
from edgekube.server.snapshots.archive import Snapshots
from edgekube.server.snapshots.node_copies import NodeCopies
from edgekube.server.snapshots.recovery import recover_files
from edgekube.server.snapshots.restore import pre_restore_file
from edgekube.server.snapshots.server_lock import exclusive_use
from edgekube.server.snapshots.succession import Succession

log = logging.getLogger(__name__)

YOUNG_COLLECTION_THRESHOLD = 10_000
"""The number of new objects after which Python's garbage collector scans the youngest generation.

A decoded pod consists of about 100 objects. With Python 3.11's default of 700, the pods of open requests
survive into the older generations. Collections then take a tenth of the CPU time of a rollout.
"""


def run(options: ServerOptions) -> int:
    """Run the server until SIGTERM or SIGINT, and return the exit code."""
    gc.set_threshold(YOUNG_COLLECTION_THRESHOLD)
    single_heap.share_between_threads()
    open_files.raise_limit()
    os.umask(0o077)
    problems = Problems()
    health = HealthPublisher(HealthFiles("server", options.data_dir), problems)
    with health.publishing(), asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        create_private_directories(options.data_dir)
        reserve = DiskReserve(options.data_dir / "reserve")
        reserve.make_room()
        reserve.fill()
        runner.run(health.monitor(_run_until_signal(options, problems)))
    return 0


async def _run_until_signal(options: ServerOptions, problems: Problems) -> None:
    loop = asyncio.get_running_loop()
    server = asyncio.create_task(serve(options, problems))
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, server.cancel)
    with contextlib.suppress(asyncio.CancelledError):
        await ServiceNotifier.from_environment().watch(server, lambda: is_listening(options.port))


async def serve(options: ServerOptions, problems: Problems) -> None:
    """Repair the server's files, open the store, and run all server components until canceled.

    The components restart whenever a CA rotation changes the keys.
    """
    paths = ServerPaths(options.data_dir)
    ingress = IngressProxy()

    async def run_components() -> None:
        while True:
            recover_files(paths, problems)
            try:
                await _serve(options, paths, problems=problems, ingress=ingress)
            except* RestartRequested:
                # This cache holds the certificate with which the server calls extension API servers.
                tls_context.cache_clear()
            else:
                return

    with exclusive_use(paths), refusing_damaged_store(paths):
        machine = Component("machine", partial(check_machine, options, problems))
        await race(run_components(), supervise(Component("ingress-proxy", ingress.run), machine))


async def _serve(
    options: ServerOptions, paths: ServerPaths, *, problems: Problems, ingress: IngressProxy
) -> None:
    if options.cloud:
        # Reject an invalid URL now, not only when this server becomes the leader.
        open_cloud(options.cloud_url)
    _publish_ports(options, paths)
    if (
        mirror_exists(paths.member)
        or options.cluster_init
        or options.server
        or options.store.startswith("etcd:")
    ):
        from edgekube.server.app.ha import startup  # noqa: PLC0415 - only for several servers

        await startup.serve(options, problems, ingress=ingress)
        return
    if options.virtual_ip:
        raise StoreError("--virtual-ip requires a control plane with several servers. Add --cluster-init")
    url = options.store or f"sqlite:///{paths.store}"
    if url.startswith("sqlite:"):
        check_not_lost(path_of(url), later_files=paths.traces_of_use)
    secret = credentials.prepare(options, paths)
    store = open_store(url)
    try:
        if isinstance(store, SqliteStore) and store.repair:
            problems.repaired("StoreRebuilt", store.repair)
        encryption = SecretsEncryption(
            store, paths.encryption_config, pre_restore_state=pre_restore_file(paths)
        )
        await encryption.check()
        await _run_standalone(options, secret, encryption=encryption, problems=problems, ingress=ingress)
    finally:
        await store.close()


def _publish_ports(options: ServerOptions, paths: ServerPaths) -> None:
    """List the server's ports for the agent on this machine, including those that are not open yet."""
    try:
        write_changed(paths.ports, "".join(f"{port}/TCP\n" for port in sorted(options.server_ports)).encode())
    except OSError as error:
        log.warning(
            "cannot write %s, so a Service could take the port of a dashboard: %s", paths.ports, error
        )


async def _run_standalone(
    options: ServerOptions,
    secret: Credentials,
    *,
    encryption: SecretsEncryption,
    problems: Problems,
    ingress: IngressProxy,
) -> None:
    paths = ServerPaths(options.data_dir)
    succession = Succession(paths, options.port)
    await succession.prepare()
    transport = open_transport(hub_transport(options, paths))
    downward = open_transport(downward_transport(options, paths))
    echo = BrokerEcho(Topics(options.cluster))
    echo.attach(transport)

    def is_connected(node: str) -> bool:
        # The hub does not exist yet. It needs the API server, which in turn needs this gateway.
        return plane.is_connected(node)

    gateway = NodeStreamGateway(transport, Topics(options.cluster), is_connected=is_connected)
    plane: ControlPlane = ControlPlane(
        options,
        secret,
        encryption=encryption,
        gateway=gateway,
        problems=problems,
        ingress=ingress,
        succession=succession,
    )
    nodes = plane.informers.of(NODES)
    copies = NodeCopies(
        options,
        Snapshots(encryption, paths.backup_key),
        succession=succession,
        nodes=nodes,
        gateway=gateway,
        is_connected=is_connected,
    )
    plane.api.routes.add(copies.route)
    leader = plane.build_leader(plane.informers, transport=transport, downward=downward)
    async with LoopGroup() as group:
        group.start(Component("api", plane.api.run))
        await plane.api.ready.wait()
        await plane.create_default_objects()
        await plane.prepare(echo.check)
        await plane.run(
            Component("broker", plane.run_broker, restart=Restart.ON_FAILURE),
            Component("transport", transport.run),
            Component("transport-down", downward.run),
            Component("streams", gateway.run),
            Component("leader", leader.run),
            Component("snapshot-copies", copies.run, after=nodes.synced.wait),
            Component("snapshot-copy-check", partial(keep_reporting, copies.find_problems, problems)),
            Component("succession", partial(succession.watch, is_connected)),
        )
