"""Test fsGroup ownership of volume files and the size of memory-backed volumes."""

import os
import stat

import pytest

from edgekube.agent.kubelet.volumes.empty_dir import memory_size
from edgekube.agent.kubelet.volumes.ownership import apply_fs_group
from edgekube.api.types import core_v1

pytestmark = pytest.mark.root
GROUP = 4242


def modes(folder):
    """Return the group and mode of the directory and everything in it, by relative path."""
    found = {}
    for root, folders, files in os.walk(folder):
        for name in ("", *folders, *files):
            file_stat = os.lstat(os.path.join(root, name))
            path = os.path.relpath(os.path.join(root, name), folder)
            found[path] = (file_stat.st_gid, oct(stat.S_IMODE(file_stat.st_mode)))
    return found


@pytest.fixture
def volume(tmp_path):
    folder = tmp_path / "volume"
    (folder / "sub").mkdir(parents=True)
    (folder / "sub/file").write_text("x")
    (folder / "sub/file").chmod(0o600)
    (folder / "link").symlink_to("/etc/hostname")
    (folder / "sub").chmod(0o700)
    folder.chmod(0o755)
    return folder


def test_fs_group_applies_recursively_without_following_symlinks(volume):
    host = os.lstat("/etc/hostname")
    assert apply_fs_group(volume, GROUP, policy="Always")
    found = modes(volume)
    link = found.pop("link")
    assert found == {
        ".": (GROUP, "0o2775"),
        "sub": (GROUP, "0o2770"),
        "sub/file": (GROUP, "0o660"),
    }
    assert link[0] != GROUP
    assert os.lstat("/etc/hostname") == host


def test_fs_group_adds_no_write_permission_on_read_only_volume(volume):
    apply_fs_group(volume, GROUP, policy="Always", read_only=True)
    assert modes(volume)["sub/file"] == (GROUP, "0o640")


def test_fs_group_policy_on_root_mismatch_checks_only_volume_root(volume):
    assert apply_fs_group(volume, GROUP, policy="OnRootMismatch")
    (volume / "sub/file").chmod(0o600)
    assert not apply_fs_group(volume, GROUP, policy="OnRootMismatch")
    assert modes(volume)["sub/file"] == (GROUP, "0o600")
    assert apply_fs_group(volume, GROUP, policy="Always")
    assert modes(volume)["sub/file"] == (GROUP, "0o660")
    assert apply_fs_group(volume, GROUP + 1, policy="OnRootMismatch")


MIB = 1 << 20


@pytest.mark.parametrize(
    ("limit", "memory", "expected"),
    [
        ("64Mi", [], 64),
        ("", [], 1024),
        ("64Mi", ["32Mi"], 32),
        ("", ["32Mi", "32Mi"], 64),
        ("2Gi", [None, "32Mi"], 1024),
    ],
)
def test_memory_volume_size_is_capped_by_size_limit_pod_limit_and_node_memory(
    pod_factory, limit, memory, expected
):
    containers = [
        {"name": f"c{n}", "resources": {"limits": {"memory": m} if m else {}}} for n, m in enumerate(memory)
    ]
    pod = pod_factory({"containers": containers} if containers else {})
    source = core_v1.EmptyDirVolumeSource(medium="Memory", size_limit=limit or None)
    assert memory_size(pod, source, {"memory": "1Gi"}) == expected * MIB
