"""Tests that every server can decrypt every Secret at each step of a key rotation."""

import asyncio
import operator
from contextlib import AsyncExitStack
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from edgekube.apiserver.store.base import Record, StoreUnavailable
from edgekube.apiserver.store.etcd.election import LEADER_KEY, ServerIdentity, Term
from edgekube.apiserver.store.memory import MemoryStore
from edgekube.apiserver.store.peers import PeerConnection
from edgekube.config.paths import ServerPaths
from edgekube.lib.aio import race
from edgekube.server.ha.shared_keys import SharedSecretsEncryption
from edgekube.server.security.secrets_encryption import encode_configuration
from edgekube.server.security.server_files import write_file
from tests.support.snapshots import SECRET
from tests.support.tasks import running

SERVERS = [ServerIdentity("a", ""), ServerIdentity("b", "")]
TOKEN = Record("/servers/leader", b"", 7, 7)


@pytest.fixture
def cluster(tmp_path):
    steps = []

    async def call(server, _method, *, argument, returns):
        steps.append(f"{server.name}: {' '.join(name if name == 'old' else 'new' for name in argument[1])}")

    write_file(tmp_path, "encryption-config.json", encode_configuration({"old": bytes(32)}))
    store = AsyncMock(durable=MagicMock())
    store.leader.return_value = Term(TOKEN, lambda: True)
    store.get.return_value = TOKEN
    election = SimpleNamespace(known=SERVERS, alive=SERVERS)
    keys = SharedSecretsEncryption(
        store, ServerPaths(tmp_path), election=election, peers=SimpleNamespace(call=call)
    )
    keys.store.reencrypt = AsyncMock(side_effect=lambda: steps.append("reencrypt"))
    return SimpleNamespace(keys=keys, election=election, steps=steps, store=store)


async def test_all_servers_get_the_new_key_before_one_uses_it_and_lose_the_old_key_last(cluster):
    await cluster.keys.rotate()
    assert cluster.steps == [
        "a: old new",
        "b: old new",
        "a: new old",
        "b: new old",
        "reencrypt",
        "a: new",
        "b: new",
    ]
    cluster.store.durable.fenced.assert_called_once_with(TOKEN)


async def test_rotation_stops_for_an_offline_or_a_new_server(cluster):
    cluster.election.alive = SERVERS[:1]
    with pytest.raises(StoreUnavailable, match="must be running"):
        await cluster.keys.rotate()
    cluster.election.known = SERVERS[:1]
    cluster.store.revision.side_effect = lambda: setattr(cluster.election, "known", SERVERS)
    with pytest.raises(StoreUnavailable, match="joined or left"):
        await cluster.keys.rotate()
    assert cluster.steps == []


async def test_only_the_current_leader_sets_the_keys(cluster):
    _, set_keys = cluster.keys.methods["set-keys"]
    keys = {"old": bytes(32), "new": bytes(range(32))}
    with pytest.raises(StoreUnavailable, match="became the leader"):
        await set_keys(None, (6, keys))
    assert list(cluster.keys.keys) == ["old"]
    await set_keys(None, (7, keys))
    assert cluster.keys.keys == keys


@pytest.mark.looptime
async def test_server_waits_for_its_writes_with_the_old_key_and_erases_the_undo_state_last(cluster, tmp_path):
    _, set_keys = cluster.keys.methods["set-keys"]
    cluster.store.durable.client.timeout = 5
    undo = tmp_path / "state.db.before-restore"
    undo.touch()
    started = asyncio.get_running_loop().time()
    await set_keys(None, (7, {"new": bytes(32), "old": bytes(32)}))
    assert asyncio.get_running_loop().time() - started == pytest.approx(5)
    assert undo.exists()
    await set_keys(None, (7, {"new": bytes(32)}))
    assert not undo.exists()


async def test_follower_forwards_a_rotation_to_the_leader(cluster):
    leader = AsyncMock(spec=PeerConnection)
    leader.call = AsyncMock(return_value=3)
    cluster.store.leader.return_value = leader
    assert await cluster.keys.rotate() == 3
    assert cluster.steps == []


@pytest.mark.looptime
@pytest.mark.parametrize(("names", "is_rotated"), [(["old", "new"], True), (["old"], False)])
async def test_only_an_interrupted_rotation_is_repeated_after_an_hour(cluster, names, is_rotated):
    _, set_keys = cluster.keys.methods["set-keys"]
    await set_keys(None, (7, dict.fromkeys(names, bytes(32))))
    await race(cluster.keys.run(), asyncio.sleep(3601))
    assert ("reencrypt" in cluster.steps) is is_rotated


async def test_server_keeps_its_keys_without_a_leader_or_a_current_store(cluster):
    _, set_keys = cluster.keys.methods["set-keys"]
    request = (7, {"old": bytes(32), "new": bytes(32)})
    cluster.store.revision.side_effect = [StoreUnavailable("no quorum"), 8, 8]
    cluster.store.get.side_effect = [None, TOKEN]
    for reason in ("no quorum", "became the leader"):
        with pytest.raises(StoreUnavailable, match=reason):
            await set_keys(None, request)
        assert list(cluster.keys.keys) == ["old"]
    await set_keys(None, request)
    assert list(cluster.keys.keys) == ["old", "new"]


class PowerCut(Exception):
    """Ends a rotation, as the death of its leader does."""


class Servers:
    """Three servers with their own key files and one store. Server "a" leads until it loses power."""

    def __init__(self, folder, *, calls_until_power_cut):
        self._folder = folder
        self._remaining_calls = calls_until_power_cut
        self.leader = "a"
        self.store = MemoryStore()
        identities = [ServerIdentity(name, "") for name in "abc"]
        self.election = SimpleNamespace(known=identities, alive=identities)
        self.keys = {}
        for name in "abc":
            (folder / name).mkdir()
            write_file(folder / name, "encryption-config.json", encode_configuration({"old": bytes(32)}))
            self.boot(name)

    def boot(self, name):
        async def leader():
            if name == self.leader:
                return Term(TOKEN, lambda: True)
            return Mock(spec=PeerConnection, call=lambda *_, returns: self.keys[self.leader].rotate())

        async def get(key):
            return TOKEN if key == LEADER_KEY else await self.store.get(key)

        durable = MagicMock(client=Mock(timeout=5))
        store = AsyncMock(leader=leader, get=get, list=self.store.list, put=self.store.put, durable=durable)
        self.keys[name] = SharedSecretsEncryption(
            store, ServerPaths(self._folder / name), election=self.election, peers=self
        )

    async def call(self, server, method, *, argument, returns):
        if self.leader == "a" and not self._remaining_calls:
            raise PowerCut
        self._remaining_calls -= 1
        await self.keys[server.name].methods[method][1](None, argument)


@pytest.mark.looptime
@pytest.mark.parametrize("calls", range(1, 9))
async def test_rotation_is_finished_after_its_leader_has_lost_power(tmp_path, monkeypatch, caplog, calls):
    # Simulated time would advance while a thread writes the keys.
    monkeypatch.setattr(asyncio, "to_thread", AsyncMock(side_effect=operator.call))
    servers = Servers(tmp_path, calls_until_power_cut=calls)
    await servers.keys["a"].store.put(SECRET, b"password", expected=0)
    with pytest.raises(PowerCut):
        await servers.keys["a"].rotate()
    await asyncio.sleep(60)
    servers.leader = "b"
    servers.election.alive = servers.election.known[1:]
    servers.boot("a")
    for each in servers.keys.values():
        each.store.outdated = False  # Only the second key may cause the next rotation.

    async with AsyncExitStack() as stack:
        for each in servers.keys.values():
            await stack.enter_async_context(running(each.run()))
        await asyncio.sleep(3700)
        assert "all servers must be running" in caplog.text
        servers.election.alive = servers.election.known
        await asyncio.sleep(3600)

    for name in "abc":
        servers.boot(name)
        assert (await servers.keys[name].store.get(SECRET)).value == b"password"
    (remaining,) = {key for each in servers.keys.values() for key in each.keys}
    assert remaining != "old"
