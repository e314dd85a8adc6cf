"""Tests mount propagation in a separate mount namespace."""

import subprocess
import sys

DRIVER = """
import subprocess, sys
from pathlib import Path
from edgekube.lib.filesystem.mounts import is_mounted, is_shared, make_rshared

volume = Path(sys.argv[1]) / "a volume"
volume.mkdir()
for _ in range(2):
    command = ["unshare", "--mount", "--propagation=unchanged", "mount", "-t", "tmpfs", "x", volume]
    subprocess.run(command, check=True)
    print(is_shared(volume.parent), is_mounted(volume))
    make_rshared(volume.parent)
"""


def test_container_mount_propagates_to_the_host_after_make_rshared(tmp_path):
    output = subprocess.check_output(
        ["unshare", "--mount", sys.executable, "-c", DRIVER, tmp_path], text=True
    )
    assert output.splitlines() == ["False False", "True True"]
