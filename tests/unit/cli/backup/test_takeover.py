"""Tests `edgekube backup restore server` on a node. Only systemd and the network are replaced."""

import os
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest

from edgekube.api.kinds.core_v1 import NODES, PERSISTENT_VOLUMES
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.resource import key_of
from edgekube.apiserver.cache.store_keys import path_of
from edgekube.cli.machine import install
from edgekube.cli.main import run
from edgekube.config import membership
from edgekube.config.joining.client import ServerUnavailable
from edgekube.config.options import ServerOptions
from edgekube.config.paths import AgentPaths, ServerPaths
from edgekube.config.settings.server import portable_settings, unportable_keys
from edgekube.install import fixed_settings, service_settings, settings
from edgekube.install.local import installation
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.checked import write_checked_mirror
from edgekube.server.snapshots import takeover
from edgekube.server.snapshots.archive import Origin, Snapshots
from edgekube.server.snapshots.succession import SuccessionRecord
from tests.support.controllers.local_volumes import node, persistent_volume, volume
from tests.support.joining import FACTS
from tests.support.snapshots import SECRET, put, started_server


@pytest.fixture
async def board(tmp_path, monkeypatch):
    old = ServerPaths(tmp_path / "old")
    agent = AgentPaths(tmp_path / "agent")
    membership.save(agent.membership, membership.Membership("pi2", FACTS, "https://192.0.2.1:6443"))
    options = ServerOptions(
        cluster_cidr="10.7.0.0/16", discovery=False, disable=("traefik",), token_auth_file=tmp_path
    )
    origin = Origin(
        time="2026-05-04T12:00:00Z",
        node="pi1",
        settings=portable_settings(options),
        omitted_settings=unportable_keys(options),
        succession=SuccessionRecord(secret="old", holders={"pi3": "192.0.2.3"}),
    )
    async with started_server(old) as encryption:
        await put(encryption.store, SECRET, b"saved")
        for resource, each in (
            (NODES, node("pi1")),
            (NODES, node("pi2")),
            (PERSISTENT_VOLUMES, persistent_volume()),
            (LOCAL_VOLUMES, volume(copies=1, roles={"a": "Retired", "b": "Retired", "pi1": "Primary"})),
        ):
            await put(encryption.store, path_of(resource, key_of(each)), msgspec.json.encode(each))
        agent.server_snapshot.write_bytes(await Snapshots(encryption, old.backup_key).take(origin))
    write_checked_mirror(agent.api_authority, old.api_authority.read_bytes())
    installed = settings.Settings("agent", {"data-dir": str(tmp_path), "server": "https://192.0.2.1:6443"})
    board = SimpleNamespace(old=old, agent=agent, running=set(), arguments=None)
    board.restore = lambda *flags: run(
        ["backup", "restore", "server", f"--key-file={old.backup_key}", *flags]
    )

    def fetch_authority(url, _authority):
        if url not in board.running:
            raise ServerUnavailable

    def apply_settings(base, changes, _options):
        changed = service_settings.with_changes(base, changes)
        installation.check_change(installed, changed)
        board.arguments = service_settings.arguments(changed, "server", has_token=False)

    monkeypatch.setattr(takeover, "fetch_authority", fetch_authority)
    monkeypatch.setattr(installation, "is_installed", lambda: True)
    monkeypatch.setattr(settings, "in_effect", lambda: installed)
    monkeypatch.setattr(fixed_settings, "FILE", tmp_path / "fixed-settings.json")
    monkeypatch.setattr(install, "apply_settings", apply_settings)
    return board


async def test_node_takes_over_only_with_a_genuine_snapshot_no_running_server_and_consent(board, capsys):
    paths = board.agent.local_server

    def assert_refused(message, *flags):
        with pytest.raises(EdgekubeError, match=message):
            board.restore(*flags)
        assert not paths.root.exists()

    assert_refused("after 2026-05-04T12:00:00Z will be lost")
    assert_refused("cannot reach this machine.*run twice")
    assert_refused("no pushed images")
    assert "shop/db pi1 no copy and no backup all data" in " ".join(capsys.readouterr().out.split())
    assert_refused("cannot list the data on that board")
    for address in ("192.0.2.1", "192.0.2.3"):
        board.running = {f"https://{address}:6443"}
        assert_refused(f"is running at https://{address}", "--yes")
    board.running = set()
    file = board.agent.server_snapshot
    genuine = file.read_bytes()
    file.write_bytes(board.old.store.read_bytes())
    assert_refused("is not an encrypted snapshot", "--yes")
    file.write_bytes(genuine[:-1])
    assert_refused("cannot be read with", "--yes")
    file.write_bytes(genuine)
    write_checked_mirror(board.agent.api_authority, (board.old.tls / "client-ca.crt").read_bytes())
    assert_refused("from before a CA rotation", "--yes")
    write_checked_mirror(board.agent.api_authority, board.old.api_authority.read_bytes())

    board.restore("--yes")
    assert board.arguments == [
        "--cluster-cidr=10.7.0.0/16",
        f"--data-dir={paths.root}",
        "--disable=traefik",
        "--no-discovery",
    ]
    assert "were not copied: token-auth-file" in capsys.readouterr().err
    assert (paths.broker / "deleted-nodes.next").read_text() == "pi1"
    assert not file.exists()


@pytest.mark.parametrize("target", ["restore.planned", "restore.started", "backup.key", "deleted-nodes.next"])
async def test_interrupted_takeover_continues_and_never_restores_twice(board, monkeypatch, target):
    paths = board.agent.local_server
    replace = os.replace

    def interrupt(source, destination):
        if str(destination).endswith(target):
            raise InterruptedError
        replace(source, destination)

    for fault in (
        (os, "replace", interrupt),
        (install, "apply_settings", Mock(side_effect=InterruptedError)),
    ):
        with monkeypatch.context() as patch:
            patch.setattr(*fault)
            with pytest.raises(InterruptedError):
                board.restore("--yes")
    assert (paths.broker / "deleted-nodes.next").read_text() == "pi1"
    async with started_server(paths) as encryption:
        assert (await encryption.store.get(SECRET)).value == b"saved"
        await put(encryption.store, SECRET, b"newer")
    board.restore()
    async with started_server(paths) as encryption:
        assert (await encryption.store.get(SECRET)).value == b"newer"
