"""Tests which keys a server uses and accepts in each phase of a CA rotation."""

import subprocess
from dataclasses import replace
from datetime import UTC, datetime

import pytest

from edgekube.config.joining import authority_history, trust
from edgekube.config.joining.join_tokens import JoinToken
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.server.security import ca_rotation, credentials, server_files
from edgekube.server.security.ca_rotation import Phase

OPTIONS = ServerOptions(advertise="10.0.0.1", is_replicated=True)


@pytest.fixture
def paths(tmp_path):
    paths = ServerPaths(tmp_path / "server")
    credentials.prepare(OPTIONS, paths)
    return paths


def new_rotation(paths):
    return ca_rotation.new_rotation(paths.root, overlap_seconds=0, now=datetime.now(UTC))


def enter(paths, rotation, phase):
    ca_rotation.save(paths.root, replace(rotation, phase=phase))
    return credentials.prepare(OPTIONS, paths)


def verifies(authority, chain):
    """Return whether OpenSSL accepts the first certificate of the file `chain`."""
    command = ("openssl", "verify", "-x509_strict", "-CAfile", authority, "-untrusted", chain, chain)
    return subprocess.run(command, check=False, capture_output=True).returncode == 0


@pytest.mark.parametrize(
    ("phase", "signs", "accepts"),
    [
        (Phase.PREPARED, "old", ["old"]),
        (Phase.TRUSTING, "old", ["old", "new"]),
        (Phase.OVERLAP, "new", ["new", "old"]),
        (Phase.RETIRED, "new", ["new"]),
    ],
)
def test_each_phase_signs_with_one_generation_and_accepts_one_or_both(paths, phase, signs, accepts):
    rotation = new_rotation(paths)
    secret = enter(paths, rotation, phase)
    assert secret.service_account_key == getattr(rotation, signs)["tls/service-account.key"]
    for name in server_files.AUTHORITIES:
        expected = b"".join(getattr(rotation, each)[f"tls/{name}-ca.crt"] for each in accepts)
        assert paths.trusted(name).read_bytes() == expected
    assert verifies(paths.tls / "peer-ca.crt", paths.tls / "peer.crt")


def test_rotation_changes_every_file_except_the_cluster_name_and_the_key_for_secrets(paths):
    before = {file: file.read_bytes() for file in paths.root.rglob("*") if file.is_file()}
    enter(paths, new_rotation(paths), Phase.RETIRED)
    unchanged = {file.name for file, content in before.items() if file.read_bytes() == content}
    assert unchanged == {"cluster-name", "encryption-config.json"}


def test_every_former_server_ca_verifies_the_api_server_but_not_the_reverse(paths, tmp_path):
    first_token = JoinToken.parse(paths.node_token.read_text())
    for number in range(3):
        (tmp_path / f"ca{number}").write_bytes(paths.api_authority.read_bytes())
        (tmp_path / f"leaf{number}").write_bytes((paths.tls / "apiserver.crt").read_bytes())
        enter(paths, new_rotation(paths), Phase.RETIRED)
    for number in range(3):
        assert verifies(tmp_path / f"ca{number}", paths.tls / "apiserver.crt")
        assert not verifies(paths.api_authority, tmp_path / f"leaf{number}")
    assert len(authority_history.authorities(paths.tls / "broker-ca.crt")) == 4
    assert not credentials.renew(OPTIONS, paths, datetime.now(UTC))
    assert trust.token_mismatch(first_token, paths.api_authority, data_dir=paths.root) is None
    assert trust.token_mismatch(JoinToken.new("0" * 64), paths.api_authority, data_dir=paths.root)


def test_installation_of_new_keys_is_completed_after_an_interruption(paths):
    rotation = new_rotation(paths)
    server_files.write_file(paths.root, "tls/client-ca.key", rotation.new["tls/client-ca.key"])
    enter(paths, rotation, Phase.OVERLAP)
    assert server_files.read_files(paths.root, rotation.new) == rotation.new


def test_rotation_from_another_server_can_write_only_the_rotated_files(paths):
    rotation = new_rotation(paths)
    enter(paths, replace(rotation, new={**rotation.new, "../other": b"data"}), Phase.OVERLAP)
    assert paths.api_authority.read_bytes() == rotation.new[ca_rotation.SERVER_CA]
    assert not (paths.root.parent / "other").exists()


def test_rotation_of_another_cluster_is_discarded(paths, tmp_path):
    other = ServerPaths(tmp_path / "other")
    before = credentials.prepare(OPTIONS, other)
    assert enter(other, new_rotation(paths), Phase.OVERLAP) == before
    assert ca_rotation.load(other.root) is None
