"""Tests what a container sees of a missing disk, on real Podman."""

import pytest

from tests.support.kubelet.podman_harness import node
from tests.support.runtime.machine import IMAGE

__all__ = ["node"]

pytestmark = pytest.mark.root

SCRIPT = """
trap 'exit 0' TERM
echo $(cat /films/title) $(touch /mnt/ssd/new && echo writable) >> /mnt/runs
sleep 1000 & wait
"""


async def test_container_neither_reads_nor_writes_below_a_missing_disk(node, pod_factory, monkeypatch):
    parent = node.folder / "mnt"
    (parent / "ssd/cache").mkdir(parents=True)
    (parent / "ssd/title").write_text("film")
    (runs := parent / "runs").touch()
    (fstab := node.folder / "fstab").write_text(f"LABEL=ssd {parent}/ssd ext4 nofail")
    monkeypatch.setattr("edgekube.lib.filesystem.mounts.FSTAB", fstab)
    monkeypatch.setattr("edgekube.agent.kubelet.missing_disks.POLL_SECONDS", 0.1)
    mounts = [
        {"name": "host", "mountPath": "/mnt"},
        {"name": "host", "mountPath": "/films", "subPath": "ssd", "readOnly": True},
        {"name": "cache", "mountPath": "/films/cache"},
    ]
    container = {"name": "main", "image": IMAGE, "command": ["sh", "-c", SCRIPT], "volumeMounts": mounts}
    volumes = [{"name": "host", "hostPath": {"path": str(parent)}}, {"name": "cache", "emptyDir": {}}]
    node.start()
    node.put(pod_factory({"hostNetwork": True, "containers": [container], "volumes": volumes}))
    await node.until(runs.read_text)
    assert runs.read_text() == "\n"
    fstab.unlink()
    await node.until(lambda: runs.read_text() == "\nfilm writable\n")
