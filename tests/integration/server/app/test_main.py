"""Tests that every loop of a running server is supervised, and that the server survives the end of each."""

import asyncio
import re
import socket
import subprocess
import sys
from contextlib import aclosing, suppress
from unittest.mock import Mock

import msgspec
import psutil
import pytest

from edgekube.api.edge.backups import BackupConfiguration
from edgekube.api.errors import Expired
from edgekube.api.kinds.apps_v1 import DEPLOYMENTS
from edgekube.api.kinds.core_v1 import NODES, PODS, SECRETS, SERVICES
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.config.options import ServerOptions
from edgekube.lib.aio import race
from edgekube.lib.errors import leaf_exceptions
from edgekube.lib.health_checks import check_now
from edgekube.lib.problems import Problems
from edgekube.lib.process.programs import run_program
from edgekube.lib.tasks import UnexpectedCancellation, time_limit
from edgekube.protocol.coap import protocol as coap
from edgekube.protocol.mqtt import open_transport
from edgekube.protocol.options import TransportOptions
from edgekube.server.app import main
from edgekube.server.app.control_plane import ControlPlane
from edgekube.server.app.leader import Leader
from edgekube.server.dashboards.mqtt import settings
from tests.support.disks import fill_disk
from tests.support.etcd_cluster import lengthen_leases, running_etcd
from tests.support.loops import BreakableSupervisor, InjectedCrash, Subscriptions
from tests.support.ports import free_port
from tests.support.pushed_images import server_starter
from tests.support.waiting import until


@pytest.fixture
async def start(tmp_path, monkeypatch):
    """Return a function that starts a server, and returns it with its supervisor."""
    monkeypatch.setattr("edgekube.lib.supervisor.FIRST_DELAY_SECONDS", 0.001)
    async with server_starter(tmp_path, monkeypatch) as start_server:

        async def start(**options):
            supervisor = BreakableSupervisor(Problems())
            with supervisor.supervising():
                return await start_server(**options), supervisor

        yield start


@pytest.fixture
def etcd(tmp_path):
    (tmp_path / "etcd").mkdir()
    with running_etcd(tmp_path / "etcd") as cluster:
        yield cluster


@pytest.fixture
def unprovoked_failures(monkeypatch):
    """Return a list that receives the failures of loops that the test has not caused."""
    failures = []

    def record(_message, path, **_options):
        errors = leaf_exceptions(sys.exception())
        failures.extend(
            (path, each) for each in errors if not isinstance(each, InjectedCrash | UnexpectedCancellation)
        )

    monkeypatch.setattr("edgekube.lib.supervisor.log.exception", record)
    return failures


async def wait_for_cached_pod(client, labels):
    """Wait until a watch shows a pod. A restarted cache ends all watches once, after its first list."""
    async with time_limit(30):
        for _ in range(2):
            with suppress(Expired):
                async with aclosing(client.watch(PODS, labels=labels)) as events:
                    await anext(events)
                    return
    pytest.fail("the watch has expired twice")


async def check_workload(server, name):
    """Check that a Deployment's pod is scheduled, watched, served over HTTP and garbage collected."""
    client = server.plane.manager

    async def create(resource, namespace="default", **fields):
        tree = {"metadata": {"name": name, "namespace": namespace}, **fields}
        return await client.create(resource, msgspec.convert(tree, resource.type))

    await create(NODES, "", status={"allocatable": {"cpu": "1", "memory": "1Gi", "pods": "10"}})
    labels = {"app": name}
    pod = {
        "containers": [{"name": "web", "image": "web:1"}],
        "tolerations": [{"operator": "Exists"}],
        "terminationGracePeriodSeconds": 0,
    }
    template = {"metadata": {"labels": labels}, "spec": pod}
    await create(DEPLOYMENTS, spec={"selector": {"matchLabels": labels}, "template": template})
    await wait_for_cached_pod(client, f"app={name}")
    async with time_limit(30), aclosing(client.watch(PODS, labels=f"app={name}")) as events:
        while not (await anext(events)).object.spec.node_name:
            pass
        assert name.encode() in await server.call(lambda http: http.request("GET", "/api/v1/pods"))
        await client.delete(DEPLOYMENTS, Key("default", name))
        while (await anext(events)).type != "DELETED":
            pass
    assert (await create(SERVICES, spec={"ports": [{"port": 80}]})).spec.cluster_ip


async def enable_backups_and_mqtt(server, folder):
    """Configure the features whose loops start on demand. The backups fail, so that no program runs."""
    configuration = {"destination": {"url": str(folder / "absent")}, "key": "k" * 20}
    await server.plane.backups._settings.save(msgspec.convert(configuration, BackupConfiguration))
    user = core_v1.Secret(
        metadata=meta_v1.ObjectMeta(namespace=settings.NAMESPACE, name=f"{settings.USER_PREFIX}test"),
        type=settings.USER_TYPE,
        string_data={"password-hash": settings.hash_password("secret", bytes(12))},
    )
    await server.plane.manager.create(SECRETS, user)


async def check_backups_and_mqtt(server, node):
    """Check that the server attempts a backup, and that an MQTT dashboard receives the state of a node."""
    plane = server.plane
    await until(lambda: plane.problems.has("ServerBackupFailed"))
    options = TransportOptions(
        brokers=(f"mqtts://127.0.0.1:{plane.options.dashboard_broker_port}",),
        client_id="test",
        username="test",
        password="secret",
        ca_data=plane.secret.authorities.dashboard.certificate.decode(),
    )
    received = []
    transport = open_transport(options)
    transport.subscribe(f"edgekube/+/+/{node}/state", received.append)
    await race(transport.run(), until(lambda: received, seconds=60))


def unobserved_tasks(foreign):
    """Return the names of the tasks whose end neither a task group nor another task would notice."""
    return sorted(
        task.get_coro().__qualname__ for task in asyncio.all_tasks() - foreign if not task._callbacks
    )


async def test_single_server_works_after_each_loop_was_canceled_and_crashed(
    start, tmp_path, unprovoked_failures
):
    foreign = asyncio.all_tasks()
    server, supervisor = await start(disable=(), dashboard_broker_port=free_port())
    await enable_backups_and_mqtt(server, tmp_path)
    await check_workload(server, "before")
    await check_backups_and_mqtt(server, "before")
    subscriptions = Subscriptions()
    paths = supervisor.paths()
    assert {"http", "api/caches/pods", "informers/pods", "leader/scheduler/pods"} <= set(paths)
    assert "leader/backup-schedules/server-backups" in paths
    # The restart of a parent would hide a child that has not recovered.
    parents = [path for path in paths if any(each.startswith(f"{path}/") for each in paths)]
    for name, broken in (("children", [each for each in paths if each not in parents]), ("parents", parents)):
        await supervisor.cancel_and_crash(*broken)
        await until(lambda: set(paths) <= set(supervisor.paths()), "all loops run")
        await check_workload(server, name)
        await check_backups_and_mqtt(server, name)
    assert not subscriptions.added()
    # aiomqtt owns the task that sends keep-alives. Without it, the client is disconnected and reconnects.
    await until(
        lambda: unobserved_tasks(foreign) == ["Client._misc_loop", "serve"], "every task has an owner"
    )
    assert not unprovoked_failures


async def test_servers_with_etcd_survive_the_end_of_each_loop_and_never_both_lead(
    etcd, start, monkeypatch, unprovoked_failures
):
    leading = set()
    run = Leader.run

    async def lead_alone(leader):
        assert not leading
        leading.add(leader)
        try:
            await run(leader)
        finally:
            leading.remove(leader)

    monkeypatch.setattr(Leader, "run", lead_alone)
    await etcd.ready()
    first, leader = await start(store=etcd.url)
    await until(lambda: leading)
    # The test of a single server covers the nested loops.
    await leader.cancel_and_crash(*[each for each in leader.paths() if re.fullmatch("election/[^/]+", each)])
    second, follower = await start(store=etcd.url)
    await until(lambda: follower.find("follower/history/history-recorder"))
    paths = [each for each in follower.paths() if "/" not in each or each.startswith("follower/")]
    assert {"peers", "election", "etcd-watch"} <= set(paths)
    await follower.cancel_and_crash(*paths)
    await leader.cancel_and_crash("servers", "peers", "election")
    await until(lambda: leading and all(each.plane._replica.is_etcd_ready() for each in (first, second)))
    await check_workload(second, "after")
    assert not unprovoked_failures


async def test_stopping_leader_resigns_before_its_last_request_has_ended(etcd, tmp_path, monkeypatch):
    steps = []

    async def lead(_leader):
        steps.append("leads")
        try:
            await asyncio.Event().wait()
        finally:
            steps.append("resigned")

    serve_http = ControlPlane._serve_http

    async def serve_and_drain(plane):
        steps.append("serves")
        try:
            await serve_http(plane)
        finally:
            await race(until(lambda: "resigned" in steps), asyncio.sleep(10))
            steps.append("drained")

    monkeypatch.setattr(Leader, "run", lead)
    monkeypatch.setattr(ControlPlane, "_serve_http", serve_and_drain)
    await etcd.ready()
    async with server_starter(tmp_path, monkeypatch) as start_server:
        await start_server(store=etcd.url)
        await until(lambda: {"leads", "serves"} <= set(steps))
    assert steps[2:] == ["resigned", "drained"]


@pytest.mark.root
@pytest.mark.parametrize(
    ("changes", "parents"),
    [
        ({"is_advertise_fixed": False}, ("address", "api/audit", "broker", "discovery", "transport")),
        (
            {"cluster_init": True, "virtual_ip": "192.0.2.9"},
            ("election/virtual-ip", "election/roster", "connection-limit", "etcd-maintenance"),
        ),
    ],
    ids=["single", "replicated"],
)
async def test_server_on_a_lan_works_after_the_end_of_each_loop_that_needs_a_network(
    namespace, tmp_path, monkeypatch, unprovoked_failures, changes, parents
):
    for command in (
        "link add lan0 type veth peer veth0",
        "address add 192.0.2.2/24 dev lan0",
        *(f"link set {name} up" for name in ("lo", "lan0", "veth0")),
        "route add default via 192.0.2.1",
    ):
        assert (await run_program("ip", *command.split())).exit_code == 0
    monkeypatch.setattr("edgekube.lib.supervisor.FIRST_DELAY_SECONDS", 0.001)
    # The controllers take most of the time to start, and the other tests cover them.
    monkeypatch.setattr(Leader, "run", lambda _leader: asyncio.Event().wait())
    lengthen_leases(monkeypatch)
    options = ServerOptions(
        data_dir=tmp_path / "server", advertise="192.0.2.2", audit_log_path=tmp_path / "audit.log", **changes
    )
    problems = Problems()
    supervisor = BreakableSupervisor(Problems())

    async def works():
        if not problems.is_started:
            return False
        addresses = {each.address for found in psutil.net_if_addrs().values() for each in found}
        sockets = await run_program("ss", "-lun")
        return (
            (options.virtual_ip or options.advertise) in addresses
            and b"%%lan0:%d" % coap.PORT in sockets.stdout
            and supervisor.find("broker/mosquitto/connections")
            and not await check_now(problems, online=False)
        )

    async def check():
        await until(works, seconds=60, interval=0.2)
        paths = [each for each in supervisor.paths() if each.startswith(parents)]
        assert all(any(each.startswith(parent) for each in paths) for parent in parents), paths
        await supervisor.cancel_and_crash(*paths)
        await until(works, seconds=60, interval=0.2)

    with supervisor.supervising():
        await race(main.serve(options, problems), check())
    assert not unprovoked_failures


async def test_server_exits_if_its_port_is_in_use(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        options = ServerOptions(data_dir=tmp_path, bind=("127.0.0.1",), port=taken.getsockname()[1])
        with pytest.raises(ExceptionGroup) as caught:
            await asyncio.wait_for(main.serve(options, Problems()), 60)
    assert caught.group_contains(OSError, match="in use")


@pytest.fixture
def small_disk(tmp_path):
    subprocess.run(("mount", "-t", "tmpfs", "-o", "size=40m,mode=755", "test", tmp_path), check=True)
    yield tmp_path
    subprocess.run(("umount", "--lazy", tmp_path), check=True)


@pytest.mark.root
def test_server_starts_on_a_full_disk(small_disk, monkeypatch):
    async def run_until_started(options, problems):
        await race(main.serve(options, problems), until(lambda: problems.is_started))

    # These settings would stay in effect for the rest of the test process.
    for name in ("gc", "single_heap", "open_files", "os"):
        monkeypatch.setattr(main, name, Mock())
    monkeypatch.setattr(main, "_run_until_signal", run_until_started)
    monkeypatch.setattr(ControlPlane, "run_broker", lambda _plane: asyncio.Event().wait())
    monkeypatch.setattr(Leader, "run", lambda _leader: asyncio.Event().wait())
    options = ServerOptions(
        data_dir=small_disk / "server",
        bind=("127.0.0.1",),
        port=free_port(),
        broker_port=free_port(),
        dashboard_port=free_port(),
        discovery=False,
    )
    assert main.run(options) == 0
    fill_disk(small_disk / "filler")
    assert main.run(options) == 0
