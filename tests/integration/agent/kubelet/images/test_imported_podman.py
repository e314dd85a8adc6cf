"""Test the images folder against a kubelet with real Podman."""

import io
import shutil
import tarfile
from pathlib import Path

import pytest

from edgekube.host.runtime.image_archive import write_archive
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
        yield harness


async def import_archives(node, *archives):
    folder = node.config().images_dir
    folder.mkdir(exist_ok=True)
    for archive in archives:
        shutil.move(archive, folder / archive.name)
    await node.assembly._imported.scan()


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


async def test_replaced_archive_replaces_the_image(node, pod_factory, tmp_path):
    name = "127.0.0.1:1/app"
    first = put_pod(node, pod_factory, "first", image=name)
    await node.until(lambda: waits_for(node, first) == "ErrImagePull")
    write_app(tmp_path / "app.tar", f"{name}:latest", 11)
    await import_archives(node, tmp_path / "app.tar")
    assert await exit_code_of(node, "first") == 11

    write_app(tmp_path / "app.tar", f"{name}:latest", 12)
    await import_archives(node, tmp_path / "app.tar")
    put_pod(node, pod_factory, "second", image=name)
    assert await exit_code_of(node, "second") == 12


async def test_imported_docker_and_podman_archives_are_usable_by_short_name(
    node, machine, pod_factory, tmp_path
):
    write_app(tmp_path / "docker.tar", "nginx:latest", 21)
    write_app(tmp_path / "built.tar", "localhost/myapp:latest", 22)
    machine.podman("load", "--input", str(tmp_path / "built.tar"))
    machine.podman("save", "--format", "oci-archive", "--output", str(tmp_path / "oci.tar"), "myapp")
    machine.podman("rmi", "myapp")
    await import_archives(node, tmp_path / "docker.tar", tmp_path / "oci.tar")
    put_pod(node, pod_factory, "docker", image="docker.io/library/nginx")
    volume = {"name": "v", "image": {"reference": "nginx", "pullPolicy": "Always"}}
    command = ["sh", "-c", "exit $(($(cat /version) + $(cat /v/version)))"]
    put_pod(node, pod_factory, "oci", image="myapp", command=command, volumes=[volume])
    assert await exit_code_of(node, "docker") == 21
    assert await exit_code_of(node, "oci") == 22 + 21


async def test_rejected_image_import_keeps_previous_image(node, tmp_path):
    good = write_app(tmp_path / "good.tar", "app:1", 1)
    await import_archives(node, tmp_path / "good.tar")
    write_app(tmp_path / "next.tar", "app:1", 2)
    with tarfile.open(tmp_path / "next.tar") as intact, tarfile.open(tmp_path / "bad.tar", "w") as damaged:
        for member in intact:
            data = intact.extractfile(member).read()
            damaged.addfile(member, io.BytesIO(data[::-1] if member.name.endswith(".tar") else data))
    await import_archives(node, tmp_path / "bad.tar")
    assert (await node.assembly._imported.find("app:1")).id == good
