"""Tests real containers that try to hide files from the agent, or /proc from the runtime."""

import os
import shutil
import stat
from pathlib import Path

import pytest

from edgekube.host.runtime.base import ContainerRuntimeError
from edgekube.host.runtime.image_archive import ArchiveEntry, write_archive
from edgekube.host.runtime.spec import Mount
from tests.support.runtime.podman_node import node

pytestmark = pytest.mark.attack("pod", "hides its files, its processes or /proc from the node")

__all__ = ["node"]


@pytest.mark.root
async def test_container_disk_usage_counts_deep_directories_and_image_volumes(node, tmp_path):
    name = "localhost/hiding:1"
    applets = ("sh", "head", "mkdir", "mv", "seq")
    write_archive(
        tmp_path / "hiding.tar", name, binary=Path("/bin/busybox"), applets=applets, volumes=("/v",)
    )
    await node.runtime.images.load(tmp_path / "hiding.tar")
    write = "mkdir d; for f in d/f v/f; do head -c 1000000 /dev/urandom >$f; done"
    bury = f"for i in $(seq 21); do mkdir e; mv d e/{'x' * 200}; mv e d; done"
    info, _ = await node.run_to_exit("sh", "-c", f"{write}; {bury}", image=name)
    assert 2_000_000 < (await node.runtime.containers.writable_layer_sizes())[info.id] < 3_000_000


@pytest.mark.root
@pytest.mark.parametrize("target", ["/up", "/up/up/up/up/proc"])
async def test_image_symlink_cannot_redirect_volume_mount_over_root_or_proc(node, tmp_path, target):
    name = "localhost/up:1"
    busybox = Path("/bin/busybox")
    volume = tmp_path / "volume"
    write_archive(tmp_path / "up.tar", name, binary=busybox, files={"up": ArchiveEntry(link="/")})
    await node.runtime.images.load(tmp_path / "up.tar")
    for folder in ("bin", "dev"):
        (volume / folder).mkdir(parents=True)
    shutil.copy(busybox, volume / "bin")
    os.mknod(volume / "dev/null", stat.S_IFCHR | 0o666, os.makedev(1, 3))
    with pytest.raises(ContainerRuntimeError):
        await node.run("busybox", "true", image=name, mounts=(Mount(source=str(volume), target=target),))
    await node.run("busybox", "true", image=name, mounts=(Mount(source=str(volume), target="/up/data"),))
