"""Folders that others cannot enter, whatever umask they were made with."""

import os
import subprocess
import tempfile
from pathlib import Path

import pytest

from edgekube.lib.filesystem.files import private_folder, replaceable_parent


@pytest.fixture
def place():
    """A folder that anybody may enter; pytest's own are closed to others."""
    with tempfile.TemporaryDirectory(prefix="ekf-") as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.mark.root
@pytest.mark.parametrize("there", [False, True])
def test_nobody_reads_what_is_in_it(place, there):
    folder = place / "parent" / "agent"
    if there:
        folder.mkdir(parents=True)
        folder.chmod(0o777)
    private_folder(folder)
    secret = folder / "password"
    secret.write_text("hush")
    secret.chmod(0o666)
    nobody = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")
    assert subprocess.run([*nobody, "ls", folder.parent], check=False, capture_output=True).returncode == 0
    for command in (("cat", secret), ("ls", folder), ("cp", "/dev/null", secret)):
        assert b"denied" in subprocess.run([*nobody, *command], check=False, capture_output=True).stderr


@pytest.mark.root
def test_who_may_replace_a_folder(place):
    folder = place / "theirs" / "ours" / "agent"
    folder.mkdir(parents=True)
    assert replaceable_parent(folder) is None
    os.chown(place / "theirs", 1000, 1000)
    assert replaceable_parent(folder) == place / "theirs"
    folder.parent.chmod(0o777)
    assert replaceable_parent(folder) == folder.parent
    folder.parent.chmod(0o1777)
    assert replaceable_parent(folder) == place / "theirs"
