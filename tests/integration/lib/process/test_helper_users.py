"""Tests that the real helper programs run as separate users, and can read only their own files.

pytest's temporary directories are below a parent that only root can enter.
"""

import asyncio
import os
import socket
import ssl
import subprocess
import sys
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.apiserver.store.etcd import EtcdStore
from edgekube.apiserver.store.peers import call_peer
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.host.network.wireguard.relay_client import find_relay
from edgekube.host.network.wireguard.userspace import start_wireguard_go
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.net.tls import verifying_context
from edgekube.lib.process.helper_users import ETCD_USER
from edgekube.server.app.config import broker_options
from edgekube.server.app.dashboards.broker import DashboardBroker, dashboard_broker_options
from edgekube.server.app.tunnel_relay import RelayProcess
from edgekube.server.broker.mosquitto import Broker
from edgekube.server.ha import etcd_process
from edgekube.server.ha.peer_service import PeerService
from edgekube.server.ha.state import MemberState, Phase, etcd_options, peer_tls
from edgekube.server.ingress.haproxy import ProxyOptions
from edgekube.server.ingress.haproxy_process import HaProxy
from edgekube.server.ingress.plan import RoutingTable
from edgekube.server.security import credentials
from tests.support.helper_processes import (
    CAP_NET_ADMIN,
    CAP_NET_BIND_SERVICE,
    assert_cannot_read,
    readable_keys,
    run_as,
    unprivileged_user,
)
from tests.support.waiting import until

pytestmark = [
    pytest.mark.root,
    pytest.mark.attack("LAN host", "takes over a helper program, and then tries to read the CA keys"),
]
ADDRESS = "127.0.0.1"


@pytest.fixture
def options(tmp_path, namespace, monkeypatch):
    """Return the options of a server that has its keys and a network namespace of its own."""
    subprocess.run(("ip", "link", "set", "lo", "up"), check=True)
    monkeypatch.setenv("CLOUD_PASSWORD", "secret")
    options = ServerOptions(data_dir=tmp_path, bind=(ADDRESS,), is_replicated=True)
    credentials.prepare(options, ServerPaths(tmp_path))
    return options


@pytest.fixture
def paths(options):
    return ServerPaths(options.data_dir)


@asynccontextmanager
async def running(coroutine):
    task = asyncio.create_task(coroutine)
    try:
        yield
    finally:
        await cancel_and_wait(task)


def child(word):
    """Return the ID of the child process whose name or command line contains `word`."""
    # The command line is empty for a moment while a program, such as HAProxy, executes itself again.
    (found,) = (
        each
        for each in psutil.Process().children()
        if each.status() != psutil.STATUS_ZOMBIE and word in " ".join((each.name(), *each.cmdline()))
    )
    return found.pid


def assert_confined(pid, paths, *, capabilities=0):
    user = unprivileged_user(pid, capabilities)
    for key in paths.tls.glob("*-ca.key"):
        assert_cannot_read(pid, key)
    assert b"CLOUD_PASSWORD" not in Path(f"/proc/{pid}/environ").read_bytes()
    return user


def own_certificate(pid, stem):
    folder = Path(f"/proc/{pid}/cwd").readlink()
    return folder / f"{stem}.crt", folder / f"{stem}.key"


async def test_brokers_run_as_different_users_with_only_their_own_key(options, paths):
    nodes = Broker(replace(broker_options(options, paths), port=443))
    nodes.set_boards({}, credentials.prepare(options, paths).authorities.broker)
    dashboards = DashboardBroker(dashboard_broker_options(options), [])
    async with running(nodes.run()), running(dashboards.run()):
        await until(lambda: nodes.up.is_set() and dashboards.up.is_set())
        first = assert_confined(nodes.pid, paths, capabilities=CAP_NET_BIND_SERVICE)
        assert first != assert_confined(dashboards.pid, paths)
        for broker in (nodes, dashboards):
            assert readable_keys(broker.pid) == ["broker.key"]
            assert run_as(broker.pid, "echo >> acl; touch new").stderr.count("Permission denied") == 2
        assert_cannot_read(nodes.pid, paths.broker / "boards.json")


async def test_key_of_dashboard_broker_cannot_impersonate_the_api_server_or_the_node_broker(options, paths):
    broker = DashboardBroker(dashboard_broker_options(options), [])

    async def connect(context):
        _, writer = await asyncio.open_connection(ADDRESS, options.dashboard_broker_port, ssl=context)
        writer.close()

    async with running(broker.run()):
        await until(broker.up.is_set)
        await connect(verifying_context(cadata=broker.settings.authority))
        for name in ("server", "broker"):
            with pytest.raises(ssl.SSLCertVerificationError, match="unable to get local issuer"):
                await connect(verifying_context(cafile=paths.tls / f"{name}-ca.crt"))


def member_options(options):
    return etcd_options(options, MemberState(phase=Phase.MEMBER, name="one", address=ADDRESS))


async def test_etcd_runs_as_its_own_user_and_receives_renewed_certificates(options, paths, monkeypatch):
    monkeypatch.setattr(etcd_process, "CERTIFICATE_CHECK_SECONDS", 0.05)
    member = member_options(options)
    member = replace(member, flags=("--heartbeat-interval=10", "--election-timeout=100"))
    async with running(etcd_process.run_once(member)):
        with closing(member.client(timeout=60)) as client:
            await EtcdStore(client).put("/a", b"b", expected=0)
        pid = child("--heartbeat-interval=10 ")
        assert_confined(pid, paths)
        assert readable_keys(pid) == ["member.key"]
        member.tls.certificate.unlink()
        credentials.prepare(options, paths)
        copy, _ = own_certificate(pid, "member")
        await until(lambda: copy.read_bytes() == member.tls.certificate.read_bytes())


async def test_key_of_etcd_is_refused_at_the_peer_port_in_both_directions(options, paths):
    async def join(context):
        endpoint = (ADDRESS, options.peer_port)
        return await call_peer(endpoint, context, method="join", argument=None, returns=str, seconds=60)

    server = peer_tls(paths)
    thief = replace(member_options(options).tls, authority=server.authority)
    async with running(PeerService(options).run({"join": (None, lambda *_: asyncio.sleep(0, "keys"))})):
        await asyncio.sleep(0)
        assert await join(server.context()) == "keys"
        with pytest.raises(StoreUnavailable):
            await join(thief.context())
    impostor = thief.context(ssl.Purpose.CLIENT_AUTH)
    async with await asyncio.start_server(lambda *_: None, ADDRESS, options.peer_port, ssl=impostor):
        with pytest.raises(StoreUnavailable, match="certificate"):
            await join(server.context())


async def test_wireguard_relay_runs_as_its_own_user(paths):
    relay = RelayProcess(443)
    relay.add(bytes(16), bytes(32))
    async with running(relay.run()):
        await until(lambda: subprocess.getoutput("ss -Huln sport 443"), seconds=60)
        await find_relay([ADDRESS], 443, secret=bytes(16))
        assert_confined(child("wireguard.relay"), paths)


async def test_haproxy_master_and_worker_run_as_their_own_user(paths):
    proxy = HaProxy(ProxyOptions(directory=paths.root / "ingress", connections=100))
    async with running(proxy.run()):
        await proxy.serve(RoutingTable())
        socket.create_connection((ADDRESS, 80)).close()
        master = psutil.Process(child("haproxy"))
        (worker,) = master.children()
        for process in (master, worker):
            assert_confined(process.pid, paths, capabilities=CAP_NET_BIND_SERVICE)


async def test_wireguard_go_runs_as_its_own_user(paths):
    async with AsyncExitStack() as stack:
        device = await start_wireguard_go(stack)
        assert device.set_key(bytes(range(32)))[1] > 0
        assert_confined(child("wireguard-go"), paths, capabilities=CAP_NET_ADMIN)


def test_giving_a_directory_to_a_helper_does_not_follow_its_symbolic_links(tmp_path):
    (tmp_path / "tls").mkdir()
    (tmp_path / "data/member").mkdir(parents=True)
    for name in ("tls/ca.key", "data/member/db"):
        (tmp_path / name).touch()
    (tmp_path / "data/file").symlink_to(tmp_path / "tls/ca.key")
    (tmp_path / "data/folder").symlink_to(tmp_path / "tls")
    ETCD_USER.give(tmp_path / "data")
    owners = [(tmp_path / name).stat().st_uid for name in ("data", "data/member/db", "tls", "tls/ca.key")]
    assert owners == [65522, 65522, 0, 0]


WITHOUT_ROOT = """
import os, subprocess, sys, pathlib
from edgekube.lib.process.helper_users import ETCD_USER
os.chdir(sys.argv[1])
os.setuid(1234)
ETCD_USER.share(pathlib.Path("/proc/self/cwd/own"), {"file": b"text "})
ETCD_USER.give(pathlib.Path("own"))
subprocess.run(ETCD_USER.command("sh", "-c", "cat file; id -u", capabilities=["net_admin"]), cwd="own")
"""


def test_helper_of_a_server_without_root_runs_as_the_same_user(tmp_path):
    os.chown(tmp_path, 1234, 1234)
    result = subprocess.run(
        [sys.executable, "-c", WITHOUT_ROOT, tmp_path], capture_output=True, text=True, check=False
    )
    assert (result.stdout, result.stderr) == ("text 1234\n", "")


@pytest.mark.usefixtures("paths")
async def test_wireguard_relay_listens_only_on_the_bound_addresses():
    relay = RelayProcess(443, bind=("127.0.0.2", "127.0.0.1"))
    relay.add(bytes(16), bytes(32))
    async with running(relay.run()):
        await until(lambda: subprocess.getoutput("ss -Huln sport 443"), seconds=60)
        for address in ("127.0.0.2", "127.0.0.1"):
            await find_relay([address], 443, secret=bytes(16))
        assert "*:443" not in subprocess.getoutput("ss -Huln sport 443")
