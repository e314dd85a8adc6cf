"""Tests that a server never starts an empty cluster in an external etcd that has lost its data."""

import asyncio
import shlex

import pytest

from edgekube.cli.main import run
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib.problems import ProblemError, Problems
from edgekube.server.app import main
from edgekube.server.app.ha import startup
from edgekube.server.ha.state import MembershipError, Phase, load_state, save_state
from edgekube.server.snapshots.archive import Snapshots
from edgekube.server.snapshots.restore import KUBE_SYSTEM_KEY
from tests.support.etcd_cluster import running_etcd
from tests.support.snapshots import started_server

NAMESPACE = b'{"metadata": {"uid": "ours"}}'


@pytest.fixture(scope="module")
def etcd(tmp_path_factory):
    with running_etcd(tmp_path_factory.mktemp("etcd")) as cluster:
        yield cluster


@pytest.fixture
def paths(tmp_path):
    return ServerPaths(tmp_path / "server")


@pytest.fixture
def start(etcd, paths, tmp_path, monkeypatch):
    """Return a function that starts the server with a key prefix, and returns its kube-system."""
    served = []

    async def read_namespace(replica):
        record = await replica._store.get(KUBE_SYSTEM_KEY)
        served.append(record and record.value)

    monkeypatch.setattr(startup.Replica, "run", read_namespace)

    async def start(prefix):
        await etcd.ready()
        url = etcd.url.replace("?", f"/{tmp_path.name}-{prefix}?")
        options = ServerOptions(
            data_dir=paths.root, advertise="127.0.0.1", is_advertise_fixed=True, store=url
        )
        await main.serve(options, Problems())
        return served.pop()

    return start


async def test_server_refuses_an_emptied_etcd_and_its_remedy_restores_a_snapshot(paths, start):
    async with started_server(paths) as encryption:
        await encryption.store.put(KUBE_SYSTEM_KEY, NAMESPACE, expected=0)
        paths.snapshots.mkdir()
        snapshot = await Snapshots(encryption, paths.backup_key).take()
        (paths.snapshots / "snapshot-1-20300101T000000Z").write_bytes(snapshot)
    assert [await start("first"), await start("first")] == [NAMESPACE, NAMESPACE]
    generation = load_state(paths).generation
    with pytest.raises(ProblemError, match="external etcd") as refusal:
        await start("emptied")
    assert refusal.value.problem.reason == "StoreDamaged"
    assert await start("first") == NAMESPACE, "the refusal must allow a restore with etcd's own tools"
    command = shlex.split(refusal.value.problem.command)[2:]
    with pytest.raises(MembershipError, match="--force"):
        await asyncio.to_thread(run, [word for word in command if word != "--force"])
    assert await asyncio.to_thread(run, command) == 0
    assert [await start("emptied"), await start("emptied")] == [NAMESPACE, NAMESPACE]
    assert load_state(paths).generation == generation, "the other servers must not have to join again"


async def test_interrupted_first_start_continues_but_a_joining_server_needs_the_cluster(paths, start):
    assert [await start("new"), await start("new")] == [None, None]
    save_state(paths, load_state(paths), phase=Phase.JOINING)
    with pytest.raises(ProblemError, match="external etcd"):
        await start("new")
