"""Tests `edgekube image push` and the copies between servers, with servers that run in the test process.

The tests use real etcd, docker-registry, podman and kubectl.
"""

import os
import shutil
import tempfile

import pytest

from edgekube.api.errors import NotFound
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.image_push import TooFewCopies
from edgekube.host.runtime.image_archive import write_archive
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.process.programs import run_program
from edgekube.server.images.storage import ImageStorage
from tests.support.e2e.harness import BIN
from tests.support.etcd_cluster import running_etcd
from tests.support.pushed_images import layer_of, server_starter, small_layout
from tests.support.waiting import until


@pytest.fixture
def etcd(tmp_path):
    (tmp_path / "etcd").mkdir()
    with running_etcd(tmp_path / "etcd") as cluster:
        yield cluster


@pytest.fixture
async def start(tmp_path, monkeypatch):
    async with server_starter(tmp_path, monkeypatch) as start:
        yield start


@pytest.fixture
def short_folder():
    """Yield a folder for podman, which refuses paths of more than 50 characters."""
    with tempfile.TemporaryDirectory() as folder:
        yield folder


async def holders(server, image="app:1"):
    pushed = await server.pushed(image)
    return [copy.server for copy in pushed.status.copies if copy.digest == pushed.spec.digest]


async def test_servers_copy_and_repair_images_and_accept_pushes_when_one_is_lost(etcd, start, tmp_path):
    await etcd.ready()
    first = await start(store=etcd.url)
    layout = small_layout(tmp_path, size_bytes=5_000_000)
    layer = layer_of(layout)
    await first.push(layout)
    second = await start(store=etcd.url)
    third = await start(store=etcd.url)

    async def has_three_copies():
        return await holders(first) == ["server1", "server2", "server3"]

    await until(has_three_copies, interval=0.1)
    assert first.blobs.keys() == second.blobs.keys() == third.blobs.keys()

    # The second server finds the damage when the layer is requested.
    second.blobs[layer.digest].write_bytes(bytes(layer.size))
    with pytest.raises(NotFound, match="has no blob"):
        await second.read(f"blobs/{layer.digest}")
    await until(lambda: layer.digest in second.blobs, interval=0.1)
    await until(has_three_copies, interval=0.1)

    await cancel_and_wait(third.task)
    assert await second.read(f"blobs/{layer.digest}") == layer.path.read_bytes()
    await second.push(small_layout(tmp_path, seed=1), "app:2")
    assert await holders(second, "app:2") == ["server1", "server2"]

    await first.delete("app:1")
    await until(lambda: layer.digest not in first.blobs | second.blobs, interval=0.1)


async def test_push_reports_why_another_server_has_no_copy(etcd, start, tmp_path, monkeypatch):
    await etcd.ready()
    first = await start(store=etcd.url)
    second = await start(store=etcd.url)
    await first.push(small_layout(tmp_path, seed=1), "other:1")
    require_space = ImageStorage.require_space

    def full_on_second_server(storage, size_bytes):
        require_space(storage, 1 << 60 if storage is second.plane.images._storage else size_bytes)

    with monkeypatch.context() as patch:
        patch.setattr(ImageStorage, "require_space", full_on_second_server)
        with pytest.raises(TooFewCopies, match=r"only [01] of 2 servers(.|\n)*server2: .*disk is too full"):
            await first.push(small_layout(tmp_path))

    async def has_two_copies():
        return len(await holders(first)) == 2

    await until(has_two_copies, seconds=60, interval=0.1)


async def test_command_pushes_from_archives_and_from_podman(start, tmp_path, short_folder):
    server = await start()
    node = meta_v1.ObjectMeta(name="pi", labels={"kubernetes.io/arch": "arm64"})
    await server.plane.manager.create(NODES, core_v1.Node(metadata=node))
    (tmp_path / "bin").mkdir()
    storage = " ".join(f"--{name} {short_folder}/{name}" for name in ("root", "runroot", "tmpdir"))
    podman = tmp_path / "bin/podman"
    podman.write_text(f'#!/bin/sh\nexec {shutil.which("podman")} {storage} --storage-driver vfs "$@"\n')
    podman.chmod(0o755)
    env = os.environ | {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}", "HOME": str(tmp_path)}
    access = ("--kubeconfig", str(server.plane.paths.kubeconfig), "--server", server.url)

    async def run(*command, exit_code=0):
        result = await run_program(*map(str, command), env=env)
        assert result.exit_code == exit_code, result
        return (result.stdout + result.stderr).decode()

    def push(*arguments, exit_code=0):
        return run(BIN / "edgekube", "image", "push", *arguments, *access, exit_code=exit_code)

    for architecture in ("amd64", "arm64"):
        files = {"data": os.urandom(300_000)}
        write_archive(
            tmp_path / architecture, f"localhost/app:{architecture}", files=files, architecture=architecture
        )
        await run(podman, "load", "--input", tmp_path / architecture)

    output = await push("app:1", "--archive", tmp_path / "amd64", "--archive", tmp_path / "arm64")
    assert (
        output
        == "Uploaded 0.6 of 0.6 MB.\nPushed app:1 (linux/amd64, linux/arm64) to the namespace default.\n"
    )
    output = await push("app:amd64")
    assert "Uploaded 0.0 of 0.3 MB." in output
    assert "the cluster's arm64 nodes cannot run it" in output
    await run(podman, "manifest", "create", "app:both")
    for architecture in ("amd64", "arm64"):
        await run(podman, "manifest", "add", "app:both", f"containers-storage:localhost/app:{architecture}")
    assert "(linux/amd64, linux/arm64)" in await push("app:both", "--engine", "podman")
    assert "Build it first" in await push("absent:1", exit_code=1)
    assert "must be lowercase" in await push("App:1", exit_code=1)

    table = await run(BIN / "kubectl", *access, "get", "pushedimages")
    assert table.split()[:6] == ["NAME", "IMAGE", "PLATFORMS", "SIZE", "COPIES", "PUSHED"]
    assert table.split()[7:11] == ["app:1", "linux/amd64,linux/arm64", "0.6MB", "1/1"]
    assert "OCI index" in await run(BIN / "kubectl", *access, "explain", "pushedimages.spec.digest")
