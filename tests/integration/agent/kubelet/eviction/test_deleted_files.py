"""Tests the measurement of files that a process has deleted but keeps open."""

import subprocess
from pathlib import Path

from edgekube.agent.kubelet.common.pod_folder import PodFolder
from edgekube.agent.kubelet.eviction.deleted_files import deleted_files
from edgekube.lib.filesystem.disk_usage import DiskUsage

SCRIPT = """
mount --bind scratch scratch; mount --bind claim claim
for file in scratch/gone scratch/kept claim/gone; do head -c 65536 /dev/urandom > $file; done
exec 3< scratch/gone 4< scratch/gone 5< scratch/kept 6< claim/gone
rm scratch/gone claim/gone; echo ready; exec cat
"""


def test_deleted_file_counts_once_and_only_in_a_measured_volume(tmp_path):
    folder = PodFolder(tmp_path / "default_a_1")
    for name in ("scratch", "claim"):
        folder.volume(name).mkdir(parents=True)
    command = ("unshare", "--map-root-user", "--mount", "sh", "-ec", SCRIPT)
    pipe = subprocess.PIPE
    with subprocess.Popen(command, cwd=folder.volumes, stdin=pipe, stdout=pipe, stderr=pipe) as process:
        assert process.stdout.readline() == b"ready\n"
        found = deleted_files([Path("/proc/0"), Path(f"/proc/{process.pid}")], folder, volumes=["scratch"])
    assert found == {"scratch": DiskUsage(65536, 1)}
