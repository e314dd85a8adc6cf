"""Tests that a server recovers from damaged files, and the remedy for a damaged store."""

import asyncio
import shlex
import shutil
import ssl
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import pytest
from cryptography import x509

from edgekube.cli.main import run
from edgekube.config import cluster_name, saved_options
from edgekube.config.options import ServerOptions, UpOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib import pki
from edgekube.lib.filesystem.checked import copy_of
from edgekube.lib.problems import ProblemError, Problems
from edgekube.server.app.config import broker_options
from edgekube.server.broker.mosquitto import Broker
from edgekube.server.security import ca_rotation, credentials, rotation_service, server_files
from edgekube.server.snapshots import restore
from edgekube.server.snapshots.archive import Snapshots, open_snapshot, read_key, seal_snapshot
from edgekube.server.snapshots.folder import read_verified
from edgekube.server.snapshots.recovery import keep_files_repaired, recover_files, restore_problem
from tests.support.file_damage import DAMAGES, delete, empty, flip_bit
from tests.support.snapshots import started_server
from tests.support.store.recovery import (
    NEWER,
    OLDER,
    lose_both_copies,
    paths,
    problem_at_start,
    secret_after_start,
)
from tests.support.tasks import running

__all__ = ["paths"]


def replace_files(paths, snapshot_name, files):
    snapshot = paths.snapshots / snapshot_name
    key = read_key(paths.backup_key)
    content = msgspec.structs.replace(read_verified(snapshot, key), files=files)
    snapshot.write_bytes(seal_snapshot(content, key))


def irreplaceable_files(paths):
    files = [paths.root / name for name in server_files.FILES if (paths.root / name).exists()]
    return {file: file.read_bytes() for file in (*files, *map(copy_of, files))}


@pytest.mark.parametrize("damage", DAMAGES)
async def test_each_damaged_key_token_or_copy_is_repaired_and_reported(paths, damage):
    before = irreplaceable_files(paths)
    assert len(before) == 2 * 16
    for file, content in before.items():
        problems = Problems()
        damage(file)
        recover_files(paths, problems)
        assert file.read_bytes() == content
        assert [str(file) in repair.message for repair in problems.take_repairs()] == [True]
    assert irreplaceable_files(paths) == before


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("name", ["apiserver.crt", "apiserver.key"])
def test_damaged_leaf_certificate_or_key_is_reissued(paths, damage, name):
    damage(paths.tls / name)
    damaged = (paths.tls / name).read_bytes() if damage is not delete else None
    credentials.prepare(ServerOptions(), paths)
    assert (paths.tls / name).read_bytes() != damaged
    ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(
        paths.tls / "apiserver.crt", paths.tls / "apiserver.key"
    )


@pytest.mark.parametrize(
    ("name", "damage"),
    [
        ("tls/server-ca.crt", flip_bit),
        ("tls/client-ca.key", flip_bit),
        ("tls/broker-ca.key", delete),
        ("tls/service-account.key", empty),
        ("cluster-name", empty),
        ("encryption-config.json", delete),
    ],
)
async def test_key_that_lost_both_copies_is_taken_from_a_snapshot_and_never_generated(paths, name, damage):
    file = paths.root / name
    before = irreplaceable_files(paths)

    def lose():
        damage(file)
        copy_of(file).unlink()

    lose()
    assert await secret_after_start(paths) == b"current"
    assert irreplaceable_files(paths) == before
    lose()
    shutil.rmtree(paths.snapshots)
    with pytest.raises(ProblemError, match=name) as refusal:
        await secret_after_start(paths)
    assert refusal.value.problem.reason == "KeyLost"


async def test_remedy_for_a_lost_encryption_key_starts_an_empty_cluster_with_the_same_cas(paths):
    authority = paths.api_authority.read_bytes()
    shutil.rmtree(paths.snapshots)
    lose_both_copies(paths.encryption_config)
    assert run(shlex.split(problem_at_start(paths).command)[2:]) == 0
    assert await secret_after_start(paths) is None
    assert paths.api_authority.read_bytes() == authority


@pytest.mark.parametrize("has_other_servers", [False, True])
def test_lost_key_has_no_command_if_an_empty_cluster_is_no_remedy(paths, has_other_servers):
    shutil.rmtree(paths.snapshots)
    lose_both_copies(paths.encryption_config)
    assert problem_at_start(paths).command
    if has_other_servers:
        paths.member.write_text("{}")
    else:
        lose_both_copies(paths.api_authority)
    assert not problem_at_start(paths).command


def test_second_copy_of_the_cluster_name_is_enough_to_prevent_new_keys(paths):
    for file in list(filter(Path.is_file, paths.root.rglob("*"))):
        if file != copy_of(paths.name):
            file.unlink()
    assert problem_at_start(paths).reason == "KeyLost"


def test_admin_token_that_lost_both_copies_is_replaced_instead_of_being_empty(paths):
    empty(paths.admin_token)
    empty(copy_of(paths.admin_token))
    problems = Problems()
    recover_files(paths, problems)
    assert len(credentials.prepare(ServerOptions(), paths).admin_token) == 43
    assert [repair.reason for repair in problems.take_repairs()] == ["FileLost"]


@pytest.mark.parametrize("damage", DAMAGES)
def test_commands_read_the_cluster_name_and_the_saved_options_before_they_are_repaired(paths, damage):
    saved_options.save_options(UpOptions(data_dir=paths.root.parent, port=7443))
    damage(paths.root.parent / saved_options.FILE)
    damage(paths.name)
    assert saved_options.load_options(paths.root.parent).port == 7443
    assert cluster_name.stored_name(paths) == "edgekube"


@pytest.mark.parametrize("damage", DAMAGES)
async def test_remedy_restores_the_newest_snapshot_that_verifies_despite_a_damaged_key(paths, damage):
    for name in (NEWER, OLDER, None):
        empty(paths.store)
        damage(paths.backup_key)
        problem = restore_problem(paths, "the store is damaged")
        assert (name or "no intact snapshot") in problem.remedy
        assert run(shlex.split(problem.command)[2:]) == 0
        assert await secret_after_start(paths) == (name and name.encode())
        if name:
            damage(paths.snapshots / name)


@pytest.mark.looptime
async def test_running_server_repairs_its_ca_and_node_token_instead_of_generating_them(tmp_path):
    paths = ServerPaths(tmp_path)
    authority = credentials.prepare(ServerOptions(), paths).authorities.server.certificate
    token = paths.node_token.read_bytes()
    delete(paths.api_authority)
    flip_bit(paths.node_token)
    async with running(keep_files_repaired(paths, Problems())):
        await asyncio.sleep(601)
    assert (paths.api_authority.read_bytes(), paths.node_token.read_bytes()) == (authority, token)


@pytest.mark.looptime
async def test_running_server_writes_its_cas_again_if_their_directory_is_deleted(tmp_path):
    paths = ServerPaths(tmp_path)
    credentials.prepare(ServerOptions(), paths)
    before = server_files.read_identity_files(paths.root)
    problems = Problems()
    async with running(keep_files_repaired(paths, problems)):
        await asyncio.sleep(1)
        shutil.rmtree(paths.tls)
        await asyncio.sleep(1201)
    assert server_files.read_identity_files(paths.root) == before
    assert len(problems.take_repairs()) == sum(name.startswith("tls/") for name in before)


async def test_snapshot_contains_the_keys_that_the_running_server_has_lost(paths):
    before = server_files.read_identity_files(paths.root)
    async with started_server(paths) as encryption:
        snapshots = Snapshots(encryption, paths.backup_key)
        digest = await snapshots.digest()
        shutil.rmtree(paths.tls)
        assert await snapshots.digest() == digest
        assert open_snapshot(await snapshots.take(), read_key(paths.backup_key)).files == before


def test_validity_of_a_damaged_ca_is_read_from_its_second_copy(tmp_path):
    paths = ServerPaths(tmp_path)
    credentials.prepare(ServerOptions(), paths)
    before = (pki.validity_periods([paths.api_authority]), rotation_service._certificates(paths))
    empty(paths.api_authority)
    delete(paths.api_authority.with_suffix(".key"))
    assert (pki.validity_periods([paths.api_authority]), rotation_service._certificates(paths)) == before


@pytest.mark.parametrize("name", ["acl", "revoked.crl", "boards.json"])
def test_broker_keeps_its_access_rules_and_revocations_despite_a_damaged_file(paths, name):
    def start(boards):
        recover_files(paths, Problems())
        authority = credentials.prepare(ServerOptions(), paths).authorities.broker
        Broker(broker_options(ServerOptions(), paths)).set_boards(boards, authority)
        revoked = x509.load_pem_x509_crl((paths.broker / "revoked.crl").read_bytes())
        return (paths.broker / "acl").read_text(), [each.serial_number for each in revoked]

    start({"0a": "kept", "0b": "stolen"})
    access, revoked = start({"0a": "kept"})
    assert revoked == [0x0B]
    empty(paths.broker / name)
    assert start({"0a": "kept"}) == (access, revoked)


@pytest.mark.parametrize("is_empty", [False, True])
def test_only_an_empty_restore_replaces_the_node_token_that_may_have_been_revoked(paths, is_empty):
    before = credentials.prepare(ServerOptions(), paths).node_token
    source = "--empty" if is_empty else str(paths.snapshots / NEWER)
    assert run(["backup", "restore", source, "--data-dir", str(paths.root)]) == 0
    recover_files(paths, Problems())
    assert (credentials.prepare(ServerOptions(), paths).node_token != before) is is_empty


async def rotate_authorities(paths):
    rotation = ca_rotation.new_rotation(paths.root, overlap_seconds=0, now=datetime.now(UTC))
    ca_rotation.save(paths.root, replace(rotation, phase=ca_rotation.Phase.RETIRED))
    assert await secret_after_start(paths) == b"current"
    ca_rotation.save(paths.root, ca_rotation.Rotation(id=rotation.id, phase=ca_rotation.Phase.COMPLETE))
    return rotation


async def test_ca_rotation_moves_the_saved_snapshots_to_the_new_keys(paths):
    old_key = read_key(paths.backup_key)
    await rotate_authorities(paths)
    assert read_verified(paths.snapshots / OLDER, old_key) is None
    content = read_verified(paths.snapshots / OLDER, read_key(paths.backup_key))
    assert content.files == server_files.read_identity_files(paths.root)


@pytest.mark.attack("stolen server", "waits for the restore of a snapshot from before a CA rotation")
@pytest.mark.parametrize(
    "lost", ["", "tls/server-ca.crt", "tls/server-ca-history.crt", "tls/broker-ca-history.crt"]
)
async def test_restoring_a_snapshot_from_before_a_ca_rotation_keeps_the_new_keys(paths, tmp_path, lost):
    snapshot = shutil.copy(paths.snapshots / OLDER, tmp_path)
    key = shutil.copy(paths.backup_key, tmp_path)
    rotation = await rotate_authorities(paths)
    if lost:
        lose_both_copies(paths.root / lost)
    assert run(["backup", "restore", snapshot, f"--key-file={key}", f"--data-dir={paths.root}"]) == 0
    assert await secret_after_start(paths) == OLDER.encode()
    keys = {name: rotation.new[name] for name in server_files.ROTATED_FILES if name in rotation.new}
    assert server_files.read_files(paths.root, keys) == keys


async def test_server_that_has_lost_all_its_cas_recovers_their_history_too(paths):
    await rotate_authorities(paths)
    before = server_files.read_identity_files(paths.root)
    shutil.rmtree(paths.tls)
    recover_files(paths, Problems())
    assert server_files.read_identity_files(paths.root) == before


async def test_interrupted_recovery_of_the_cas_still_recovers_their_history(paths, monkeypatch):
    await rotate_authorities(paths)
    before = server_files.read_identity_files(paths.root)
    shutil.rmtree(paths.tls)
    write_file = server_files.write_file

    def fail_at_history(root, name, data):
        if name in server_files.HISTORY_FILES:
            raise OSError("disk failure")
        return write_file(root, name, data)

    with monkeypatch.context() as patch:
        patch.setattr(server_files, "write_file", fail_at_history)
        with pytest.raises(OSError, match="disk failure"):
            recover_files(paths, Problems())
    recover_files(paths, Problems())
    assert server_files.read_identity_files(paths.root) == before


async def test_recovery_of_a_key_leaves_an_intact_ca_history_alone(paths):
    await rotate_authorities(paths)
    lose_both_copies(paths.tls / "client-ca.key")
    problems = Problems()
    recover_files(paths, problems)
    assert ["client-ca.key" in repair.message for repair in problems.take_repairs()] == [True]


def test_snapshots_change_their_key_with_the_server_and_a_foreign_one_keeps_its_cas(paths):
    old_key = read_key(paths.backup_key)
    foreign = {"tls/server-ca.crt": b"another cluster"}
    replace_files(paths, OLDER, foreign)
    empty(paths.snapshots / NEWER)
    rotation = ca_rotation.new_rotation(paths.root, overlap_seconds=0, now=datetime.now(UTC))
    new_key = bytes.fromhex(rotation.new["backup.key"].decode())
    for phase, key in ((ca_rotation.Phase.TRUSTING, old_key), (ca_rotation.Phase.OVERLAP, new_key)):
        ca_rotation.save(paths.root, replace(rotation, phase=phase))
        recover_files(paths, Problems())
        assert read_verified(paths.snapshots / OLDER, key).files == foreign


def test_lost_key_is_reported_whether_or_not_the_snapshot_contains_it(paths):
    lose_both_copies(paths.tls / "service-account.key")
    problems = Problems()
    recover_files(paths, problems)
    assert [repair.reason for repair in problems.take_repairs()] == ["FileRepaired"]
    lose_both_copies(paths.tls / "service-account.key")
    replace_files(paths, NEWER, {"tls/server-ca.crt": paths.api_authority.read_bytes()})
    problem = problem_at_start(paths)
    assert "service-account.key" in problem.message
    assert not problem.variant


def test_empty_cluster_is_not_proposed_while_the_snapshots_only_lack_their_key(paths):
    lose_both_copies(paths.encryption_config, paths.backup_key)
    assert problem_at_start(paths).variant == "SnapshotKeyLost"
    shutil.rmtree(paths.snapshots)
    assert problem_at_start(paths).variant == "Empty"


@pytest.mark.parametrize("force", [False, True])
def test_remedy_forces_a_restore_only_if_that_is_required(tmp_path, force):
    problem = restore_problem(ServerPaths(tmp_path), "the store is damaged", force=force)
    assert ("--force" in shlex.split(problem.command)) is force


async def test_interrupted_restore_is_completed_and_reported_once(paths, monkeypatch):
    with monkeypatch.context() as patch, restore.decrypt_snapshot(paths, paths.snapshots / OLDER) as snapshot:
        patch.setattr(restore, "complete_restore", lambda _paths: None)
        restore.restore_snapshot(paths, snapshot, revoked=restore.Admitted())
    for reasons in (["RestoreCompleted"], []):
        problems = Problems()
        recover_files(paths, problems)
        assert [repair.reason for repair in problems.take_repairs()] == reasons
    assert await secret_after_start(paths) == OLDER.encode()
