"""Tests of the evidence that a server needs before it discards its etcd data, and of etcd's TLS."""

import asyncio
import ssl
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.apiserver.store.etcd.client import TlsFiles
from edgekube.config.options import ServerOptions
from edgekube.lib.aio import race
from edgekube.lib.problems import Problem, Problems, Subject
from edgekube.server.ha import etcd_process, etcd_supervisor
from edgekube.server.ha.state import MemberState, Phase, etcd_options
from edgekube.server.health.list_plan import plan_list
from tests.support.join_objects import AUTHORITY

OUTVOTED = [1, 2, 2]
INTACT = [2, 2, 2]


class Crash(etcd_process.EtcdExited):
    def __init__(self, message):
        Exception.__init__(self, message)
        self.code = 1


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("facts", "is_discarded"),
    [
        ({}, True),
        ({"checksums": [OUTVOTED, INTACT]}, False),
        ({"checksums": [[1, 2, 3]]}, False),
        ({"checksums": [[1, 2, None]]}, False),
        ({"checksums": [[None, 2, 2]]}, False),
        ({"exits": ["panic"] * 2}, True),
        ({"exits": ["panic"]}, False),
        ({"exits": ["panic", "hang", "hang"]}, False),
        ({"exits": ["permission denied"] * 2}, False),
        ({"exits": ["panic"] * 2, "free_bytes": 0}, False),
        ({"exits": ["panic"] * 2, "phase": Phase.JOINING}, False),
        ({"exits": ["panic"] * 2, "checksums": [[None, 2, None]]}, False),
    ],
)
async def test_data_is_discarded_only_for_confirmed_damage_and_an_intact_majority(
    tmp_path, monkeypatch, facts, is_discarded
):
    exits = list(facts.get("exits", ()))
    checksums = facts.get("checksums", [INTACT if exits else OUTVOTED])

    async def run_once(_options):
        if exits:
            cause = exits.pop()
            raise etcd_process.EtcdHung() if cause == "hang" else Crash(cause)
        await asyncio.Event().wait()

    monkeypatch.setattr(etcd_supervisor, "run_once", run_once)
    monkeypatch.setattr(etcd_supervisor.members, "data_hashes", AsyncMock(side_effect=checksums * 100))
    monkeypatch.setattr("shutil.disk_usage", lambda _path: Mock(free=facts.get("free_bytes", 1 << 40)))
    state = MemberState(phase=facts.get("phase", Phase.MEMBER), peers=("b", "c"))
    supervisor = etcd_supervisor.EtcdSupervisor(
        etcd_options(ServerOptions(data_dir=tmp_path), state),
        Mock(),
        membership=lambda: state,
        restore_problem=Mock(),
    )
    if is_discarded:
        with pytest.raises(etcd_supervisor.MemberDamaged):
            await race(supervisor.run(), asyncio.sleep(400))
    else:
        await race(supervisor.run(), asyncio.sleep(400))


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("cause", "free_bytes", "is_disk_fault"),
    [
        ("panic", 0, True),
        ("read-only file system", 1 << 40, True),
        ("address already in use", 1 << 40, False),
    ],
)
async def test_failing_etcd_is_listed_once_with_the_remedy_for_its_cause(
    tmp_path, monkeypatch, cause, free_bytes, is_disk_fault
):
    monkeypatch.setattr(etcd_supervisor, "run_once", AsyncMock(side_effect=Crash(cause)))
    monkeypatch.setattr("shutil.disk_usage", lambda _path: Mock(free=free_bytes))
    state = MemberState(phase=Phase.MEMBER, peers=("b", "c"))
    problems = Problems()
    problems.report(Problem(reason="StoreNotWritable", message="Connection refused", variant="Etcd"))
    options = etcd_options(ServerOptions(data_dir=tmp_path), state)
    supervisor = etcd_supervisor.EtcdSupervisor(
        options, problems, membership=lambda: state, restore_problem=Mock()
    )
    await race(supervisor.run(), asyncio.sleep(60))
    (shown,) = plan_list(each.about(Subject(kind="Server", name="a")) for each in problems.current).shown
    assert shown.reason == "EtcdFailing"
    assert cause in shown.message
    assert (f"df -h {tmp_path}" in shown.command) == is_disk_fault


def test_etcd_and_the_peer_port_require_client_certificates(tmp_path, monkeypatch):
    monkeypatch.setattr(etcd_process, "find_program", lambda: "etcd")
    state = MemberState(phase=Phase.MEMBER, address="192.0.2.1", generation=7)
    command = etcd_process.command(etcd_options(ServerOptions(data_dir=tmp_path, cluster="home"), state))
    assert {
        "--client-cert-auth=true",
        "--peer-client-cert-auth=true",
        "--initial-cluster-token=home-7",
    } <= set(command)
    files = TlsFiles(authority=tmp_path / "crt", certificate=tmp_path / "crt", key=tmp_path / "key")
    AUTHORITY.save(files.certificate, files.key)
    assert files.context(ssl.Purpose.CLIENT_AUTH).verify_mode == ssl.CERT_REQUIRED
