"""Containers that hide their files or processes from the agent, or /proc from the runtime."""

import os
import shutil
import stat
from pathlib import Path

import pytest

from edgekube.runtime.base import ContainerRuntimeError
from edgekube.runtime.cgroups import Cgroups
from edgekube.runtime.docker.translate import create_body
from edgekube.runtime.image_archive import ArchiveEntry, write_archive
from edgekube.runtime.spec import ContainerSpec, Mount
from tests.support.runtime.podman_node import node

pytestmark = pytest.mark.attack("pod", "hides its files, its processes or /proc")

__all__ = ["node"]


@pytest.mark.root
async def test_files_count_in_deep_folders_and_in_an_images_volumes(node, tmp_path):
    name = "localhost/hiding:1"
    applets = ("sh", "head", "mkdir", "mv", "seq")
    write_archive(
        tmp_path / "hiding.tar", name, binary=Path("/bin/busybox"), applets=applets, volumes=("/v",)
    )
    await node.runtime.images.load(tmp_path / "hiding.tar")
    write = "mkdir d; for f in d/f v/f; do head -c 1000000 /dev/urandom >$f; done"
    bury = f"for i in $(seq 21); do mkdir e; mv d e/{'x' * 200}; mv e d; done"
    info, _ = await node.ended("sh", "-c", f"{write}; {bury}", image=name)
    assert 2_000_000 < (await node.runtime.containers.writable_layer_sizes())[info.id] < 3_000_000


def test_processes_count_in_cgroups_of_the_containers_own(tmp_path):
    """Else podman would be left to wait for their end, with one of our few threads."""
    (tmp_path / "cgroup.controllers").touch()
    (tmp_path / "c/a/b").mkdir(parents=True)
    (tmp_path / "c/cgroup.procs").touch()
    (tmp_path / "c/a/b/cgroup.procs").write_text("7\n")
    assert Cgroups(tmp_path).processes("/c") == (7,)


@pytest.mark.root
@pytest.mark.parametrize("target", ["/up", "/up/up/up/up/proc"])
async def test_no_link_leads_a_volume_over_the_root_or_proc(node, tmp_path, target):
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


def test_docker_limits_processes_as_podman_does(tmp_path):
    body = create_body(ContainerSpec(name="a", image="b", log_path=tmp_path), owner="c", seccomp="")
    assert body["HostConfig"]["PidsLimit"] == 2048
