"""Tests which keys a server uses and accepts in each phase of a CA rotation."""

from dataclasses import replace

from edgekube.config.paths import ServerPaths
from edgekube.server.security import ca_rotation, credentials, server_files
from edgekube.server.security.ca_rotation import Phase
from tests.support.ca_rotation import OPTIONS, enter, new_rotation, paths

__all__ = ["paths"]


def test_rotation_changes_every_file_except_the_cluster_name_and_the_key_for_secrets(paths):
    before = {file: file.read_bytes() for file in paths.root.rglob("*") if file.is_file()}
    enter(paths, new_rotation(paths), Phase.RETIRED)
    unchanged = {file.name for file, content in before.items() if file.read_bytes() == content}
    assert unchanged == {"cluster-name", "encryption-config.json"}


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
