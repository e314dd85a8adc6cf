"""Tests that an operator's mistake cannot create a second cluster beside a running one."""

import asyncio
import socket
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from edgekube.config.joining.join_tokens import JoinToken
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib import pki
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.filesystem.checked import write_mirrored
from edgekube.server.app.ha.startup import _initial_state
from edgekube.server.ha import joining, migration, split_brain_checks
from edgekube.server.ha.health import ServerHealth, health_of
from edgekube.server.ha.peer_service import PeerService
from edgekube.server.ha.state import MembershipError, MemberState, Phase, load_state, save_state
from edgekube.server.security import credentials
from tests.support.ports import free_port

ADDRESS = "127.0.0.1"
GENERATION = 7


@pytest.fixture
def options(tmp_path, monkeypatch):
    monkeypatch.setattr(joining, "CALL_TIMEOUT_SECONDS", 60)
    monkeypatch.setattr(split_brain_checks, "PROBE_SECONDS", 60)
    monkeypatch.setattr("edgekube.apiserver.store.peers.CONNECT_TIMEOUT_SECONDS", 60)
    monkeypatch.setattr("edgekube.server.ha.peer_service.CONNECT_TIMEOUT_SECONDS", 60)
    return ServerOptions(data_dir=tmp_path, advertise=ADDRESS, port=free_port() - 1, is_replicated=True)


@pytest.fixture
def member(options):
    paths = ServerPaths(options.data_dir)
    credentials.prepare(options, paths)
    save_state(
        paths,
        MemberState(phase=Phase.MEMBER, generation=GENERATION, peers=(ADDRESS,), peer_port=options.peer_port),
    )
    return paths


@asynccontextmanager
async def running_peer(options, generation):
    service = PeerService(options)
    methods = {
        "generation": (None, lambda *_: asyncio.sleep(0, generation)),
        "health": (None, lambda *_: asyncio.sleep(0, ServerHealth(is_ready=True, time=0))),
    }
    task = asyncio.create_task(service.run(methods))
    await asyncio.sleep(0)  # The service starts listening before its first await.
    try:
        yield
    finally:
        await cancel_and_wait(task)


@pytest.mark.parametrize(
    ("generation", "expected"),
    [(GENERATION, (Phase.FOUNDING, ())), (GENERATION + 1, (Phase.MEMBER, (ADDRESS,)))],
)
async def test_server_restored_from_a_snapshot_joins_only_a_server_that_was_also_restored(
    options, member, generation, expected
):
    write_mirrored(member.member, migration.prepare_restore(member))
    async with running_peer(options, generation):
        state = await _initial_state(options, member)
    assert (state.phase, state.peers) == expected
    assert load_state(member).phase is state.phase


async def test_cluster_reset_is_refused_while_another_server_runs_even_with_an_expired_certificate(
    options, member, monkeypatch
):
    other = ServerPaths(member.root / "other")
    authority = pki.KeyPair.load(member.tls / "peer-ca.crt", member.tls / "peer-ca.key")
    authority.save(other.trusted("peer"), other.tls / "peer-ca.key")
    monkeypatch.setattr(pki, "LEAF_LIFETIME", timedelta(minutes=-1))
    expired = pki.issue(
        authority, pki.Subject(name="peer", hosts=(ADDRESS,), is_peer=True), datetime.now(UTC)
    )
    expired.save(other.tls / "peer.crt", other.tls / "peer.key")
    async with running_peer(replace(options, data_dir=other.root), GENERATION):
        with pytest.raises(MembershipError, match="other servers are running"):
            await asyncio.to_thread(migration.reset, member)


async def test_new_server_does_not_create_a_cluster_if_the_virtual_ip_is_in_use(options):
    with socket.socket() as leader:
        leader.bind((ADDRESS, 0))
        options = replace(options, virtual_ip=ADDRESS, port=leader.getsockname()[1])
        assert (await _initial_state(options, ServerPaths(options.data_dir))).phase is Phase.FOUNDING
        leader.listen()
        with pytest.raises(MembershipError, match="--server https"):
            await _initial_state(options, ServerPaths(options.data_dir))


async def test_server_refuses_to_start_with_a_join_token_of_another_cluster(options, member):
    options = replace(options, server="https://other:6443", token_file=member.node_token)
    await _initial_state(options, member)
    member.node_token.write_text(str(JoinToken.new("0" * 64)))
    with pytest.raises(MembershipError, match=r"CA hash 000000000000, but .* edgekube uninstall"):
        await _initial_state(options, member)


@pytest.mark.usefixtures("member")
async def test_health_check_of_another_server_reports_ready_only_while_that_server_is_running(options):
    assert not (await health_of(options, ADDRESS)).is_ready
    async with running_peer(options, GENERATION):
        assert (await health_of(options, ADDRESS)).is_ready


def test_large_clock_skew_between_servers_is_reported():
    problems = [ServerHealth(is_ready=True, time=skew).clock_problem(0, "a") for skew in (5, 3600, -90)]
    assert problems == ["", "its clock is 1:00:00 ahead of a's", "its clock is 0:01:30 behind a's"]
