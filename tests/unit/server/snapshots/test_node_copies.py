"""Tests the snapshots on other nodes, with the real streams and the agent's real keeper."""

import asyncio
import json
from contextlib import AsyncExitStack, asynccontextmanager
from unittest.mock import AsyncMock

import msgspec
import pytest

from edgekube.agent.app import server_snapshot
from edgekube.agent.app.server_snapshot import SnapshotKeeper
from edgekube.api.edge.backups import NodeCopiesStatus
from edgekube.api.types import core_v1
from edgekube.apiserver.store.base import StoreError
from edgekube.apiserver.store.memory import MemoryStore
from edgekube.cli.status.cluster import describe_recovery
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib.problems import Subject
from edgekube.protocol.streams import NodeStreamGateway, StreamServer
from edgekube.protocol.topics import Topics
from edgekube.server.security import credentials, server_files
from edgekube.server.security.secrets_encryption import SecretsEncryption
from edgekube.server.snapshots import node_copies
from edgekube.server.snapshots.archive import Snapshots, open_snapshot, read_key, record_key_export
from edgekube.server.snapshots.node_copies import NodeCopies, plan_candidates
from edgekube.server.snapshots.restore import pre_restore_file
from edgekube.server.snapshots.succession import Succession, read_record
from edgekube.testing.transport import MemoryBroker, MemoryTransport
from tests.support.snapshots import put
from tests.support.tasks import running

ACCEPTS = {"edgekube.io/accepts-snapshots": "true"}


def node(name, *, labels=ACCEPTS, annotations=(), address="192.0.2.1"):
    meta = {"name": name, "labels": labels, "annotations": dict(annotations)}
    status = {"addresses": [{"type": "InternalIP", "address": address}]}
    return msgspec.convert({"metadata": meta, "status": status}, core_v1.Node)


class Cluster:
    def __init__(self, folder):
        self.folder = folder
        self.paths = paths = ServerPaths(folder / "server")
        options = ServerOptions(data_dir=paths.root)
        credentials.prepare(options, paths)
        encryption = SecretsEncryption(
            MemoryStore(), paths.encryption_config, pre_restore_state=pre_restore_file(paths)
        )
        self.store = encryption.store
        self.snapshots = Snapshots(encryption, paths.backup_key)
        self.connected = {"a", "b", "c"}
        broker = MemoryBroker()
        hub = MemoryTransport(broker, client_id="hub")
        gateway = NodeStreamGateway(hub, Topics("test"))
        self.copies = NodeCopies(
            options,
            self.snapshots,
            succession=Succession(paths, 6443),
            nodes=list(map(node, self.connected)),
            gateway=gateway,
            is_connected=lambda name: name in self.connected,
        )
        self.parts = [hub, gateway, self.copies]
        for name in self.connected:
            transport = MemoryTransport(broker, client_id=name)
            keeper = SnapshotKeeper(folder / f"{name}.snapshot", AsyncMock())
            self.parts += [transport, StreamServer(transport, Topics("test"), name, keeper.serve)]

    @asynccontextmanager
    async def started(self):
        async with AsyncExitStack() as stack:
            for part in self.parts:
                await stack.enter_async_context(running(part.run()))
            await self.change("first")
            yield

    async def change(self, text):
        await put(
            self.store, "/registry/core/configmaps/a/b", json.dumps({"metadata": {}, "data": text}).encode()
        )
        await asyncio.sleep(15)

    def files(self):
        return {file.stem: file.read_bytes() for file in sorted(self.folder.glob("*.snapshot"))}

    def holding(self, text):
        key = read_key(self.paths.backup_key)
        return [
            name for name, data in self.files().items() if text.encode() in open_snapshot(data, key).state
        ]

    async def status(self):
        response = await self.copies.route.handler(None)
        return describe_recovery(msgspec.json.decode(response.body, type=NodeCopiesStatus))


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    async def without_thread(function, *arguments, **keywords):
        return function(*arguments, **keywords)

    # Virtual time would advance while a thread works.
    monkeypatch.setattr(asyncio, "to_thread", without_thread)
    return Cluster(tmp_path)


def test_candidates_are_unmetered_nodes_at_the_site_of_the_server():
    nodes = [
        *map(node, ("server", "failed", "new", "present")),
        node("other-agent", labels={}),
        node("remote", labels={**ACCEPTS, "topology.kubernetes.io/zone": "shop"}),
        node("budget", annotations={"edgekube.io/data-budget": "1M"}),
        node("van", annotations={"edgekube.io/connection": "intermittent"}),
        node("hostile", address="host/path?"),
    ]
    found = plan_candidates(nodes, own_node="server", holders={"present", "failed"}, failed={"failed"})
    assert list(found) == ["present", "new", "failed"]


@pytest.mark.looptime
async def test_change_reaches_two_nodes_and_an_idle_cluster_only_repairs_damage(cluster):
    async with cluster.started():
        await cluster.change("second")
        assert cluster.holding("second") == ["a", "b"]
        before = cluster.files()
        assert b"PRIVATE KEY" not in before["a"]
        written = (cluster.folder / "a.snapshot").stat().st_mtime_ns
        (cluster.folder / "b.snapshot").write_bytes(b"damaged")
        await cluster.change("second")
        await asyncio.sleep(3600)
        assert cluster.files() == before
        assert (cluster.folder / "a.snapshot").stat().st_mtime_ns == written
        assert not cluster.copies.find_problems()
    await asyncio.sleep(1300)
    assert await cluster.status() == "no node has confirmed a snapshot of the server"


@pytest.mark.looptime
async def test_offline_holder_is_replaced_and_a_surplus_copy_is_deleted(cluster):
    async with cluster.started():
        cluster.connected = set()
        (problem,) = cluster.copies.find_problems()
        assert Subject.node("a") in problem.caused_by
        cluster.connected = {"b", "c"}
        await cluster.change("second")
        assert cluster.holding("second") == ["b", "c"]
        assert "a" in read_record(cluster.paths).holders
        cluster.connected.add("a")
        await cluster.change("third")
        assert cluster.holding("third") == list(cluster.files()) == ["a", "b"]


@pytest.mark.looptime
@pytest.mark.parametrize("fault", ["too full", "read back", "cannot prepare"])
async def test_failure_keeps_the_previous_copy_and_is_reported_until_it_ends(cluster, monkeypatch, fault):
    faults = {
        "too full": (server_snapshot, "RESERVED_BYTES", 1 << 60),
        "read back": (SnapshotKeeper, "_append", lambda *_: None),
        "cannot prepare": (Snapshots, "take", AsyncMock(side_effect=StoreError("damaged"))),
    }
    async with cluster.started():
        with monkeypatch.context() as patch:
            patch.setattr(*faults[fault])
            await cluster.change("second")
            await asyncio.sleep(1800)
            for _ in range(10):
                await asyncio.sleep(40)
                assert fault in cluster.copies.find_problems()[0].message
            assert cluster.holding("first") == ["a", "b"]
        await asyncio.sleep(700)
        assert len(cluster.holding("second")) == 2
        assert not cluster.copies.find_problems()


@pytest.mark.looptime
async def test_budget_delays_a_snapshot_and_the_status_shows_that(cluster, monkeypatch):
    async with cluster.started():
        monkeypatch.setattr(node_copies, "BYTES_PER_INTERVAL", len(cluster.files()["a"]) / 22)
        await cluster.change("second")
        await cluster.change("third")
        assert not cluster.holding("third")
        assert "with its state from" in await cluster.status()
        (problem,) = cluster.copies.find_problems()
        assert (problem.variant, "largest namespace is a," in problem.message) == ("TooLarge", True)
        await asyncio.sleep(1200)
        assert cluster.holding("third") == ["a", "b"]
        assert not cluster.copies.find_problems()


@pytest.mark.looptime
async def test_short_delay_of_a_snapshot_is_no_problem(cluster, monkeypatch):
    async with cluster.started():
        monkeypatch.setattr(node_copies, "BYTES_PER_INTERVAL", len(cluster.files()["a"]) / 10)
        for text in ("second", "third", "fourth"):
            await cluster.change(text)
        assert not cluster.holding("fourth")
        assert not cluster.copies.find_problems()


@pytest.mark.looptime
async def test_status_requires_the_export_of_each_new_key(cluster):
    async with cluster.started():
        assert "edgekube backup key" in await cluster.status()
        record_key_export(cluster.paths, cluster.snapshots.key())
        assert await cluster.status() == "a or b can replace the server"
        server_files.write_file(cluster.paths.root, "backup.key", b"ab" * 32)
        await asyncio.sleep(700)
        assert "edgekube backup key" in await cluster.status()
        assert cluster.holding("first") == ["a", "b"]
