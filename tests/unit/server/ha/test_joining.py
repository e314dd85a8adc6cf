"""Tests that a server receives the revocations that happened before it joined or while it was offline."""

import json
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.server.ha import joining
from edgekube.server.ha.member_manager import Roster
from edgekube.server.ha.state import MemberState, Phase
from edgekube.server.security import credentials
from edgekube.server.security.server_files import write_file

KEYS = "mosquitto/replaced-keys.json"
RECORDS = {
    "mosquitto/deleted-nodes.json": {"node-uid": "stolen-key"},
    "mosquitto/deleted-nodes.regranted": {"earlier-uid": "reused-key"},
    "mosquitto/spent-tokens.json": {"token-uid": "token-uid"},
    "mosquitto/removed-users.json": {"user-uid": "user-uid"},
    KEYS: {"uid": ["old", "new"]},
}


async def test_joining_server_receives_revocation_records(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = ServerOptions(
        data_dir=tmp_path / "first", advertise="127.0.0.1", store="etcd://127.0.0.1:1", is_replicated=True
    )
    credentials.prepare(first, ServerPaths(first.data_dir))
    for name, record in {**RECORDS, "mosquitto/boards.json": [{}, []]}.items():
        write_file(first.data_dir, name, json.dumps(record).encode())
    roster = Roster(first, AsyncMock(), election=Mock(known=(), remember=AsyncMock()), generation=0)
    answer = await roster.admit(
        joining.ServerJoinRequest(name="second", address="127.0.0.2", settings={}, is_external=True)
    )
    monkeypatch.setattr(joining, "_join_with_token", lambda _options, _request: answer)

    await joining.join(ServerOptions(data_dir=tmp_path / "second", advertise="127.0.0.2"), None)

    assert {name: json.loads((tmp_path / "second" / name).read_bytes()) for name in RECORDS} == RECORDS


@pytest.mark.parametrize(
    ("name", "own", "other", "expected"),
    [
        ("mosquitto/deleted-nodes.json", {"a": "1"}, {"b": "2"}, {"a": "1", "b": "2"}),
        ("mosquitto/deleted-nodes.json", {"a": "1"}, ["malformed"], {"a": "1"}),
        (KEYS, {"uid": ["k1", "k2"]}, {"uid": ["k2", "k3"]}, {"uid": ["k1", "k2", "k3"]}),
        (KEYS, {"uid": ["k1", "k2", "k3"]}, {"uid": ["k1", "k2"]}, {"uid": ["k1", "k2", "k3"]}),
        (KEYS, {"uid": ["k3", "k4"]}, {"uid": ["k1", "k2"]}, {"uid": ["k1", "k3", "k4"]}),
    ],
)
async def test_starting_server_adds_missed_revocations_to_its_own(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    name: str,
    own: object,
    other: object,
    expected: object,
) -> None:
    write_file(tmp_path, name, json.dumps(own).encode())
    monkeypatch.setattr(
        joining, "call_server", AsyncMock(side_effect=[None, {name: json.dumps(other).encode()}])
    )
    state = MemberState(phase=Phase.JOINING, peers=("127.0.0.2", "127.0.0.3"))

    await joining.fetch_revocations(ServerPaths(tmp_path), state)

    assert json.loads((tmp_path / name).read_bytes()) == expected
