"""Tests that private folders are inaccessible to other users, regardless of the umask."""

import os
import subprocess
import tempfile
from pathlib import Path

import pytest

from edgekube.lib.filesystem.files import private_folder, replaceable_parent


@pytest.fixture
def public_folder():
    """Yield a folder that all users can enter, unlike pytest's temporary directories."""
    with tempfile.TemporaryDirectory(prefix="ekf-") as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.mark.root
@pytest.mark.parametrize("already_exists", [False, True])
def test_other_users_cannot_access_files_in_a_private_folder(public_folder, already_exists):
    folder = public_folder / "parent" / "agent"
    if already_exists:
        folder.mkdir(parents=True)
        folder.chmod(0o777)
    private_folder(folder)
    secret = folder / "password"
    secret.write_text("hush")
    secret.chmod(0o666)
    as_nobody = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")
    assert subprocess.run([*as_nobody, "ls", folder.parent], check=False, capture_output=True).returncode == 0
    for command in (("cat", secret), ("ls", folder), ("cp", "/dev/null", secret)):
        assert b"denied" in subprocess.run([*as_nobody, *command], check=False, capture_output=True).stderr


@pytest.mark.root
def test_path_safety_check_finds_a_parent_directory_that_another_user_controls(public_folder):
    folder = public_folder / "theirs" / "ours" / "agent"
    folder.mkdir(parents=True)
    assert replaceable_parent(folder) is None
    os.chown(public_folder / "theirs", 1000, 1000)
    assert replaceable_parent(folder) == public_folder / "theirs"
    folder.parent.chmod(0o777)
    assert replaceable_parent(folder) == folder.parent
    folder.parent.chmod(0o1777)
    assert replaceable_parent(folder) == public_folder / "theirs"
