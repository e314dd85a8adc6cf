"""Test the `edgekube image` command against a kubelet with real Podman."""

import asyncio
import io
import tarfile
from pathlib import Path

import pytest

from edgekube.cli.main import run
from edgekube.cli.parsing import UsageError
from edgekube.host.runtime.image_archive import write_archive
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.architecture import goarch
from tests.support.kubelet.podman_harness import podman_harness
from tests.support.kubelet.pulled_images import waits_for
from tests.support.runtime.machine import PodmanMachine

pytestmark = pytest.mark.root


@pytest.fixture
def machine():
    machine = PodmanMachine()
    try:
        machine.start()
        yield machine
    finally:
        machine.close()


@pytest.fixture
async def node(machine, tmp_path):
    async with podman_harness(machine, tmp_path) as harness:
        harness.start()
        server = asyncio.create_task(harness.kubelet.image_commands.serve(harness.folder))
        await harness.until((harness.folder / "images.sock").exists)
        yield harness
        await cancel_and_wait(server)


@pytest.fixture
def image(node, tmp_path, capsys):
    """Return a function that runs `edgekube image` and returns its exit code and its output."""
    (tmp_path / "agent").symlink_to(node.folder)

    async def image(*args):
        code = await asyncio.to_thread(run, ["image", *map(str, args), "--data-dir", str(tmp_path)])
        return code, "".join(capsys.readouterr())

    return image


def write_app(path, name, version):
    """Write an archive in the format of `docker save`. Its container exits with `version`."""
    return write_archive(
        path,
        name,
        binary=Path("/bin/busybox"),
        applets=("sh", "cat"),
        files={"version": str(version).encode()},
        command=("sh", "-c", "exit $(cat /version)"),
        architecture=goarch(),
    )


def put_pod(node, pod_factory, name, *, image, command=(), **spec):
    container = {"name": "main", "image": image, "imagePullPolicy": "Always", "command": command}
    container["volumeMounts"] = [
        {"name": each["name"], "mountPath": "/v"} for each in spec.get("volumes", ())
    ]
    spec |= {"hostNetwork": True, "restartPolicy": "Never", "containers": [container]}
    pod = pod_factory(spec, name=name, uid=name)
    node.put(pod)
    return pod


async def exit_code_of(node, name):
    await node.until(lambda: name in node.reporter.statuses and node.reporter.last(name).phase == "Failed")
    return node.reporter.last(name).container_statuses[0].state.terminated.exit_code


async def test_image_command_imports_lists_replaces_and_removes_images(
    node, machine, image, pod_factory, tmp_path
):
    name = "127.0.0.1:1/app"
    first = put_pod(node, pod_factory, "first", image=name)
    await node.until(lambda: waits_for(node, first) == "ErrImagePull")
    old = write_app(tmp_path / "app.tar", f"{name}:latest", 11)
    assert await image("import", tmp_path / "app.tar") == (0, f"Imported {name}:latest ({old[:12]})\n")
    assert await exit_code_of(node, "first") == 11

    new = write_app(tmp_path / "app.tar", f"{name}:latest", 12)
    await image("import", tmp_path / "app.tar")
    put_pod(node, pod_factory, "second", image=name)
    assert await exit_code_of(node, "second") == 12
    rows = [line.split() for line in (await image("ls"))[1].splitlines()]
    assert [row[:3] + row[4:] for row in rows if row[2] in (old[:12], new[:12])] == [
        [name, "latest", new[:12], "yes", "1"],
        ["<none>", "<none>", old[:12], "no", "1"],
    ]

    code, output = await image("rm", name)
    assert code == 1
    assert "is in use by pod default/second." in output
    assert await image("rm", "--force", name) == (0, f"Removed {name}:latest\n")
    assert list(node.config().images_dir.iterdir()) == []
    node.delete(first, grace=0)
    await node.until(lambda: not node.assembly._containers.of_pod("first"))
    assert await image("rm", old[:12]) == (0, f"Removed {old[:12]}\n")
    assert old not in machine.podman("images", "--quiet", "--no-trunc")
    assert "no such image" in (await image("rm", old[:12]))[1]


async def test_imported_docker_and_podman_archives_are_usable_by_short_name(
    node, machine, image, pod_factory, tmp_path
):
    write_app(tmp_path / "docker.tar", "nginx:latest", 21)
    write_app(tmp_path / "built.tar", "localhost/myapp:latest", 22)
    machine.podman("load", "--input", str(tmp_path / "built.tar"))
    machine.podman("save", "--format", "oci-archive", "--output", str(tmp_path / "oci.tar"), "myapp")
    machine.podman("rmi", "myapp")
    await image("import", tmp_path / "docker.tar", tmp_path / "oci.tar")
    put_pod(node, pod_factory, "docker", image="docker.io/library/nginx")
    volume = {"name": "v", "image": {"reference": "nginx", "pullPolicy": "Always"}}
    command = ["sh", "-c", "exit $(($(cat /version) + $(cat /v/version)))"]
    put_pod(node, pod_factory, "oci", image="myapp", command=command, volumes=[volume])
    assert await exit_code_of(node, "docker") == 21
    assert await exit_code_of(node, "oci") == 22 + 21


async def test_removed_image_name_stays_removed_when_its_archive_is_loaded_again_for_another_name(
    node, machine, image, tmp_path
):
    write_app(tmp_path / "one.tar", "localhost/app:1", 1)
    machine.podman("load", "--input", str(tmp_path / "one.tar"))
    machine.podman("tag", "app:1", "localhost/app:2")
    machine.podman("save", "--output", str(tmp_path / "both.tar"), "app:1", "app:2")
    await image("import", tmp_path / "both.tar")
    assert await image("rm", "app:1") == (0, "Removed localhost/app:1\n")
    machine.podman("rmi", "app:2")
    names = (await image("ls", "--quiet"))[1].split()
    assert [name for name in names if "/app:" in name] == ["localhost/app:2"]


async def test_rejected_image_import_keeps_previous_archive(node, image, tmp_path):
    good = write_app(tmp_path / "good.tar", "app:1", 1)
    await image("import", tmp_path / "good.tar")
    write_app(tmp_path / "next.tar", "app:1", 2)
    with tarfile.open(tmp_path / "next.tar") as intact, tarfile.open(tmp_path / "bad.tar", "w") as damaged:
        for member in intact:
            data = intact.extractfile(member).read()
            damaged.addfile(member, io.BytesIO(data[::-1] if member.name.endswith(".tar") else data))
    with pytest.raises(UsageError, match=r"cannot import .*bad\.tar"):
        await image("import", tmp_path / "bad.tar")
    assert good[:12] in (await image("ls"))[1]
    [kept] = node.config().images_dir.iterdir()
    assert kept.read_bytes() == (tmp_path / "good.tar").read_bytes()
