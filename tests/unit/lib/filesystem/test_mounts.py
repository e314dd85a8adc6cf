"""Mount propagation, in a mount namespace of the test's own."""

import subprocess
import sys

DRIVER = """
import subprocess, sys
from pathlib import Path
from edgekube.lib.filesystem.mounts import is_mounted, is_shared, make_rshared

volume = Path(sys.argv[1]) / "a volume"
volume.mkdir()
for _ in range(2):
    subprocess.run(["unshare", "--mount", "--propagation=unchanged", "mount", "-t", "tmpfs", "x", volume], check=True)
    print(is_shared(volume.parent), is_mounted(volume))
    make_rshared(volume.parent)
"""


def test_what_a_container_mounts_arrives_once_its_folder_is_shared(tmp_path):
    said = subprocess.check_output(["unshare", "--mount", sys.executable, "-c", DRIVER, tmp_path], text=True)
    assert said.splitlines() == ["False False", "True True"]
